package apachepop

import (
	"math"
	"slices"
	"testing"
)

// FuzzApacheState checks that whatever is taken over can be stored.
func FuzzApacheState(f *testing.F) {
	f.Add([]byte(`{"table":{"T@G":{0:{"cm":1,"i":5,"o":[0,1,3],"ot":{1:9},"oc":{1:2},"popTime":1,"a":"x"}}}}`))
	f.Add([]byte(`{"bm":0,"c":"G","d":[0,2],"it":10000,"n":2,"pt":1798183758153,"q":1,"so":0,"t":"T","ao":2,"aol":[7]}`))
	f.Fuzz(func(t *testing.T, data []byte) {
		var messages []Message
		all := checkpoints{}
		for _, tag := range []string{"ck", "ack", "bAck"} {
			all.add(tag, data)
		}
		for _, c := range all {
			messages = append(messages, c.Message)
		}
		table, _ := parseOrderInfo(data)
		for _, queues := range table {
			for _, info := range queues {
				messages = append(messages, info.messages(1, 100)...)
			}
		}
		for _, m := range messages {
			numbers := []int64{int64(m.Offset), int64(m.PopTime), int64(m.Invisible), int64(m.Repeats)}
			if slices.Min(numbers) < 0 || slices.Max(numbers) > math.MaxInt64/4 {
				t.Fatalf("a record of the POP log cannot hold %+v", m)
			}
		}
	})
}
