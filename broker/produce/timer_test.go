package produce

import (
	"encoding/base64"
	"fmt"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"peregrine/broker/timer"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/wire"
)

// These are the properties of messages that were sent at 1002 and delivered at 3002.
const (
	servedDelay = "TIMER_DELAY_SEC=+2;TIMER_ENQUEUE_MS=1003;TIMER_OUT_MS=3001;REAL_TOPIC=T;"
	servedTime  = "TIMER_DELIVER_MS=3002;TIMER_ENQUEUE_MS=1003;TIMER_OUT_MS=3001;REAL_TOPIC=T;"
)

func TestANewTimeRemovesTheServedDelay(t *testing.T) {
	s, _ := open(t)
	r, _, err := s.NewBatch().Send(request("T", servedDelay+"TIMER_DELAY_MS=7000;"))
	if err != nil {
		t.Fatal(err)
	}
	m := &r.Records[0]
	if property(m, "TIMER_DELAY_SEC") != "" || property(m, "TIMER_DELAY_MS") != "7000" {
		t.Errorf("stored with %q", m.Properties)
	}
}

func TestABatchDelaysOnlyTheMessagesWithANewDelay(t *testing.T) {
	s, _ := open(t)
	for properties, topic := range map[string]string{
		"DELAY=3;":                         message.ScheduleTopic,
		"TIMER_DELAY_SEC=5;":               message.TimerTopic,
		"TRAN_MSG=true;TIMER_DELAY_SEC=5;": message.TimerTopic,
		fmt.Sprintf("__STARTDELIVERTIME=%d;", now()+3600_000): message.TimerTopic,
		servedDelay + "TIMER_DELAY_SEC=5;":                    message.TimerTopic,

		"DELAY=0;":              "T",
		"DELAY=3;REAL_TOPIC=T;": "T",
		"__STARTDELIVERTIME=1;": "T",
		"TIMER_DELIVER_MS=1;":   "T",
		servedDelay:             "T",
		servedTime:              "T",
	} {
		batch := request("T", "", asBatch)
		batch.Body = nil
		for _, each := range []string{properties, "", properties, ""} {
			batch.Body = message.AppendBatchElement(batch.Body, 0, []byte("m"), request("T", each).Header.Properties)
		}
		r, _, err := s.NewBatch().Send(batch)
		if err != nil {
			t.Fatal(properties, err)
		}
		var topics []string
		for _, m := range r.Records {
			topics = append(topics, string(m.Topic))
		}
		testutil.Equal(t, "the topics with "+properties, topics, []string{topic, "T", topic, "T"})
		testutil.Equal(t, "the offsets", r.Records[3].QueueOffset > r.Records[1].QueueOffset, true)
	}
}

func TestTimerRules(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, _ := open(t)
		b, start := s.NewBatch(), int64(now())
		for properties, delay := range map[string]int64{ // 0: an ordinary message
			"TIMER_DELAY_SEC=2;TIMER_DELAY_MS=5;":                      2000,
			"TIMER_DELAY_MS=5;TIMER_DELIVER_MS=x;":                     5,
			"TIMER_DELAY_SEC=259200;TIMER_ROLL_TIMES=9;":               259200_000,
			fmt.Sprintf("TIMER_DELIVER_MS=%d;", start+1234):            1234,
			fmt.Sprintf("TIMER_DELIVER_MS=%d;", start):                 0,
			"TIMER_DELAY_SEC=-9223372036854775807;":                    0,
			"TIMER_DELAY_SEC=2;TIMER_OUT_MS=5;REAL_TOPIC=forwarded;":   0,
			fmt.Sprintf("__STARTDELIVERTIME=%d;", start+1234):          1234,
			fmt.Sprintf("__STARTDELIVERTIME=%d;", start):               0,
			fmt.Sprintf("TRAN_MSG=true;__STARTDELIVERTIME=%d;", start): 0,

			// A consumer passes a message on, or sends it again with a new time.
			servedDelay:                                                   0,
			servedDelay + "TIMER_DELAY_SEC=3;":                            3000,
			servedDelay + "TIMER_DELAY_SEC=2;":                            2000,
			servedDelay + "TIMER_DELAY_SEC=1;":                            1000,
			servedDelay + "TIMER_DELAY_MS=7;":                             7,
			servedDelay + fmt.Sprintf("TIMER_DELIVER_MS=%d;", start+1234): 1234,
			servedTime: 0,
			servedTime + fmt.Sprintf("TIMER_DELIVER_MS=%d;", start+1234):   1234,
			servedTime + fmt.Sprintf("__STARTDELIVERTIME=%d;", start+1234): 1234,
			servedTime + "TIMER_DELAY_SEC=3;":                              3000,
			"DELAY=3;REAL_TOPIC=T;TIMER_DELAY_SEC=2;":                      2000,

			// Apache RocketMQ has delivered these, the first before its time.
			fmt.Sprintf("TIMER_DELIVER_MS=%d;TIMER_OUT_MS=%d;", start+500, start): 0,
			"TIMER_DELAY_SEC=259200;TIMER_ENQUEUE_MS=1000;TIMER_OUT_MS=9000;":     0,
		} {
			r, _, err := b.Send(request("T", properties))
			if err != nil {
				t.Fatal(properties, err)
			}
			m := &r.Records[0]
			leftOver := property(m, "TIMER_ROLL_TIMES") + property(m, "DELAY")
			if timed := string(m.Topic) == message.TimerTopic; timed != (delay > 0) || timed != (len(r.RecallHandle) > 0) {
				t.Errorf("%s: stored in %s with handle %q", properties, m.Topic, r.RecallHandle)
			} else if timed && (property(m, "TIMER_OUT_MS") != fmt.Sprint(start+delay-1) || leftOver != "") {
				t.Errorf("%s: stored with %q", properties, m.Properties)
			}
			b.Reset()
		}
		for _, properties := range []string{"TIMER_DELAY_MS=259200001;", "TIMER_DELAY_SEC=9223372036854775807;"} {
			_, _, err := b.Send(request("T", properties))
			if err == nil || err.Code != wire.ResponseMessageIllegal || !strings.Contains(err.Remark, "259200 s; raise timerMaxDelaySec") {
				t.Errorf("%s: %v", properties, err)
			}
		}
	})
}

func TestFullTimersRejectOnlyTimers(t *testing.T) {
	s, _ := open(t)
	s.SetTimerSpace(2, 1)
	if _, _, err := s.NewBatch().Send(request("T", "TIMER_DELAY_SEC=60;")); err != errTimersFull {
		t.Errorf("a timer: %v", err)
	}
	if _, _, err := s.NewBatch().Send(request("T", "TIMER_DELIVER_MS=1;")); err != nil {
		t.Errorf("a message that is due: %v", err)
	}
}

func TestTimersCanBeDisabled(t *testing.T) {
	s, _ := open(t, "timerWheelEnable=false")
	if _, _, err := s.NewBatch().Send(request("T", "TIMER_DELAY_SEC=1;")); err != errTimersOff {
		t.Errorf("send: %v", err)
	}
	if _, err := s.Recall(account.None, "T", ""); err != errRecallOff {
		t.Errorf("recall: %v", err)
	}
}

func TestTimerSendDoesNotAllocate(t *testing.T) {
	s, _ := open(t)
	b, req := s.NewBatch(), request("T", "TIMER_DELAY_SEC=100;")
	if _, _, err := b.Send(req); err != nil {
		t.Fatal(err)
	}
	if n := testing.AllocsPerRun(100, func() {
		b.Reset()
		if err := b.Add(req); err != nil {
			t.Fatal(err)
		}
	}); n > 0 {
		t.Errorf("%v allocations", n)
	}
}

func TestRecallRules(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, p := open(t, "recallMessageEnable=true", "brokerName=b")
		r, _, err := s.NewBatch().Send(request("T", "TIMER_DELAY_SEC=10;UNIQ_KEY=my id;"))
		if err != nil {
			t.Fatal(err)
		}
		end := p.Store.Wrote()
		for _, format := range []string{"v2 T b %d k", "v1 U b %d k", "v1 T c %d k", "v1 T b %d", "v1 T b %d0 k", "v1 T b -%d k",
			"v1 T b x%d k", "v1 T b %d k\x02REAL_TOPIC\x01U", "v1 T b %d " + strings.Repeat("k", 20_000)} {
			handle := base64.URLEncoding.EncodeToString(fmt.Appendf(nil, format, now()+1000))
			_, err := s.Recall(account.None, "T", handle)
			if err == nil || err.Code != wire.ResponseIllegalOperation || p.Store.Wrote() != end {
				t.Errorf("%.40q: %v", format, err)
			}
		}
		if _, err := s.Recall(account.None, "U", string(r.RecallHandle)); err == nil || err.Code != wire.ResponseTopicNotExist {
			t.Errorf("unknown topic: %v", err)
		}
		time.Sleep(9999 * time.Millisecond)
		if id, err := s.Recall(account.None, "T", string(r.RecallHandle)); err != nil || id != "my id" {
			t.Errorf("in time: %q, %v", id, err)
		}
		time.Sleep(time.Millisecond)
		if _, err := s.Recall(account.None, "T", string(r.RecallHandle)); err != errRecallTime {
			t.Errorf("too late: %v", err)
		}
	})
}

// Delivery may or may not see a recall that is stored after the due time.
func TestRecallThatWaitsUntilItIsLateIsNotStored(t *testing.T) {
	s, p := open(t, "recallMessageEnable=true", "flushDiskType=SYNC_FLUSH")
	r, _, err := s.NewBatch().Send(request("T", "TIMER_DELAY_SEC=60;UNIQ_KEY=k;"))
	if err != nil {
		t.Fatal(err)
	}
	h, _ := timer.ParseHandle(string(r.RecallHandle))
	due := now() + 200
	_, handle := timer.AppendHandle(nil, []byte(h.Topic), h.Broker, due, []byte(h.UniqKey))

	// Another append holds the lock until then.
	locked := make(chan struct{})
	var once sync.Once
	other := store.Message{Record: message.Record{Topic: []byte("T"), Body: []byte("x")}}
	p.Disk.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "/data/commitlog/*", Wait: func() {
		once.Do(func() { close(locked) })
		time.Sleep(time.Duration(due-now()+1) * time.Millisecond)
	}})
	var appending sync.WaitGroup
	appending.Go(func() { _ = s.Send(&other, false) })
	defer appending.Wait()
	<-locked
	_, err = s.Recall(account.None, "T", string(handle))
	if stored := p.Store.Queue(message.TimerTopic, 0).Next() > 1; stored != (err == nil) {
		t.Errorf("the recall has got %v, and is stored: %v", err, stored)
	}
}

func TestUnsyncedRecallIsNotAcknowledged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, p := open(t, "recallMessageEnable=true", "flushDiskType=SYNC_FLUSH")
		r, _, err := s.NewBatch().Send(request("T", "TIMER_DELAY_SEC=60;UNIQ_KEY=k;"))
		if err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		stalled := make(chan struct{})
		p.Disk.Inject(faultfs.Fault{Op: faultfs.OpSyncRange, Path: "00000000000000000000", Wait: func() { <-stalled }})
		if _, err := s.Recall(account.None, "T", string(r.RecallHandle)); err == nil || err.Code != wire.ResponseFlushDiskTimeout {
			t.Errorf("while the sync hangs: %v", err)
		}
		close(stalled)
		if _, err := s.Recall(account.None, "T", string(r.RecallHandle)); err != nil {
			t.Errorf("repeated: %v", err)
		}
	})
}

func now() message.Millis { return message.Millis(time.Now().UnixMilli()) }
