package pop

import (
	"fmt"
	"testing"
	"time"

	"peregrine/broker/filter"
	"peregrine/broker/tables/clients"
	"peregrine/internal/sysio/faultfs"
	"peregrine/store"
	"peregrine/wire"
)

// silentPeer is a client that ignores the changes of its group.
type silentPeer struct{ clients.Peer }

func (silentPeer) ConsumersChanged(string) {}

// BenchmarkPopAmongMembers measures one pop in a group whose members each select another tag. The
// pop finds no message, finds a message of its own, or has changed its filter since its last pop.
func BenchmarkPopAmongMembers(b *testing.B) {
	for _, count := range []int{200, 2000} {
		f := open(b, faultfs.New(), "mappedFileSizeCommitLog=16777216")
		f.put(0, "first")
		f.pop("first", func(r *Request) { r.Invisible = time.Hour })
		search := func(conn clients.ConnID, selects *filter.Matcher) (found int) {
			p := &Poll{Request: *request(atMost(1), func(r *Request) { r.Client, r.Filter, r.Invisible = conn, selects, time.Hour })}
			_, err := f.Search(p, store.Blocking)
			f.ok(err)
			defer p.Result.Release()
			f.End(p)
			return len(p.Result.Messages)
		}
		matchers := filter.NewCache()
		for i := range count {
			tag := fmt.Sprint("tag", i)
			declared, err := wire.BuildSubscription("T", tag, "")
			f.must(err)
			member := clients.Client{Conn: clients.ConnID(i + 1), Peer: silentPeer{}, ID: tag, SDK: "5"}
			f.Clients.Heartbeat(&clients.Heartbeat{Client: member, Consumers: []wire.ConsumerData{{GroupName: "G",
				MessageModel: wire.ModelClustering, SubscriptionDataSet: []wire.SubscriptionData{declared}}}})
			selects, _ := matchers.Tags([]byte(tag))
			search(member.Conn, selects)
		}
		own, _ := matchers.Tags([]byte("m"))
		other, _ := matchers.Tags([]byte("n"))

		b.Run(fmt.Sprint("no message among ", count), func(b *testing.B) {
			for b.Loop() {
				search(1, own)
			}
		})
		b.Run(fmt.Sprint("one message among ", count), func(b *testing.B) {
			for b.Loop() {
				b.StopTimer()
				f.put(0, "m")
				b.StartTimer()
				if search(1, own) != 1 {
					b.Fatal("the pop has not found its message")
				}
			}
		})
		b.Run(fmt.Sprint("new filter among ", count), func(b *testing.B) {
			for b.Loop() {
				own, other = other, own
				search(1, own)
			}
		})
	}
}
