package broker_test

import (
	"fmt"
	"syscall"
	"testing"
	"time"

	"peregrine/broker/internal/brokertest"
	. "peregrine/broker/internal/harness"
	"peregrine/broker/pop"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// BenchmarkPopAndAck pops 1 KiB messages in batches and acknowledges each by itself, without a
// protocol. It reports the CPU time of the whole process and the log bytes per message.
func BenchmarkPopAndAck(b *testing.B) {
	cpu := func() float64 {
		var usage syscall.Rusage
		_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage)
		return float64(usage.Utime.Nano() + usage.Stime.Nano())
	}
	for _, c := range []struct{ queues, count int }{{8, 1}, {8, 32}, {1024, 32}} {
		b.Run(fmt.Sprintf("queues=%d/batch=%d", c.queues, c.count), func(b *testing.B) {
			broker := Start(b, InDir(b.TempDir()), With("mappedFileSizeCommitLog=67108864", "mappedFileSizeConsumeQueue=400000"))
			Dial(b, broker.Addr, wire.EncodingBinary).CreateTopic("T", int32(c.queues))
			body := make([]byte, 1024)
			for i := range b.N {
				if err := broker.Parts().Produce.Send(&store.Message{Record: message.Record{Topic: []byte("T"), Body: body,
					QueueID: message.QueueID(i % c.queues), BodyCRC: message.BodyCRC(body),
					BornHost: brokertest.Host}}, false); err != nil {
					b.Fatal(err)
				}
			}
			if err := broker.Parts().Engine.WaitDispatched(broker.Store.Wrote(), time.Time{}); err != nil {
				b.Fatal(err)
			}
			var p pop.Poll
			p.Request = pop.Request{Group: "G", Topic: "T", QueueID: pop.AnyQueue, Count: c.count, Invisible: time.Minute, FromMin: true}
			res := &p.Result
			cpuBefore, logBefore := cpu(), broker.Store.Wrote()
			b.ReportAllocs()
			b.ResetTimer()
			for n := 0; n < b.N; n += len(res.Messages) {
				if _, err := broker.Parts().Pops.Search(&p, store.Blocking); err != nil {
					b.Fatal(err)
				}
				for i := range res.Messages {
					if errs := broker.Parts().Pops.Ack("G", "T", []pop.Handle{res.Messages[i].Handle}); errs != nil {
						b.Fatal(errs)
					}
				}
			}
			b.ReportMetric((cpu()-cpuBefore)/float64(b.N), "cpu-ns/op")
			b.ReportMetric(float64(broker.Store.Wrote()-logBefore)/float64(b.N), "log-B/op")
		})
	}
}
