package broker_test

import (
	"fmt"
	"log/slog"
	"testing"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/account"
	"peregrine/wire"
)

// BenchmarkDeletion deletes one topic or one group among many. That should cost no more than
// among few. Each of the other topics has a queue and a group with offsets and a retry topic. The
// disk is simulated, because the syncs of a real disk would hide the rest.
func BenchmarkDeletion(b *testing.B) {
	for _, count := range []int{1000, 10_000} {
		s := Start(b, With(AsyncFlush), WithOptions(broker.Options{Logger: slog.New(slog.DiscardHandler)}))
		c := s.Connect()
		add := func(topic, group string) {
			for _, name := range []string{topic, wire.RetryPrefix + group} {
				c.CreateTopic(name, 1)
				s.Store.Queue(name, 0)
				s.Parts().Offsets.Set(group, name, 0, 0)
			}
			s.Parts().Groups.LookupOrCreate(account.None, group)
		}
		for i := range count {
			add(fmt.Sprint("T", i), fmt.Sprint("g", i))
		}
		measure := func(what string, code wire.RequestCode, header any) {
			b.Run(fmt.Sprintf("%s among %d", what, count), func(b *testing.B) {
				for b.Loop() {
					b.StopTimer()
					add("Deleted", "deleted")
					c.MustSend(SendHeader("Deleted", 0, ""), []byte("m"))
					b.StartTimer()
					c.MustCall(code, header, "")
				}
			})
		}
		measure("topic", wire.RequestDeleteTopicInBroker, wire.TopicRequestHeader{Topic: "Deleted"})
		measure("group", wire.RequestDeleteSubscriptionGroup,
			wire.DeleteSubscriptionGroupRequestHeader{GroupName: "deleted", CleanOffset: true})
		s.Shutdown()
	}
}
