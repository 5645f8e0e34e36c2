package broker_test

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store"
	"peregrine/store/tiered/objstore"
	"peregrine/wire"
)

// The tier's blocks are by queue, so a response that is cut at its size can have small messages
// that are older than a large message which it lacks.
func TestPagesOfAKeyReachIntoTheTierWithoutAGap(t *testing.T) {
	t.Parallel()
	objects := objstore.NewDir(faultfs.New(), "/tier")
	b := Start(t, OnDisk(faultfs.New()), WithObjects(objects), With(tierSettings("/tier")...))
	c := Dial(t, b.Addr, wire.EncodingJSON)
	c.ExpectReply(0, wire.RequestUpdateAndCreateTopic, &wire.CreateTopicRequestHeader{Topic: "T", ReadQueueNums: 2, WriteQueueNums: 2,
		Perm: 6, Attributes: new("+reserve.time=1000")}, "")
	syncTier(b)
	const count = 60
	send := func(n int) {
		h := &wire.SendMessageHeader{ProducerGroup: []byte("p"), Topic: []byte("T"), QueueID: int32(n % 2),
			Properties: []byte(keyProperties("k"))}
		c.MustSend(h, fmt.Appendf(nil, "%02d%s", n, strings.Repeat("x", n%2*30_000)))
	}
	for n := range count - 3 {
		send(n)
	}
	offload(c, b)
	for n := count - 3; n < count; n++ {
		send(n)
	}
	awaitIndex(b)

	q := store.IndexQuery{Topic: "T", Key: "k", End: math.MaxInt64, Max: 20, BytesMax: 100_000, Before: math.MaxInt64}
	for next := count - 1; next >= 0; {
		page, err := b.Store.Query(q)
		if pending := store.Pending(err); pending != nil {
			<-pending
			continue
		}
		if err != nil || page.Records == 0 {
			t.Fatalf("no page with message %d: %v", next, err)
		}
		for _, v := range slices.Backward(Records(t, page.Body)) {
			testutil.Equal(t, "the next older message", string(v.Body[:2]), fmt.Sprintf("%02d", next))
			q.Before = v.PhyOffset
			next--
		}
	}
}
