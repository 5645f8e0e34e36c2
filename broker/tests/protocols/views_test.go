package protocols

import (
	"bytes"
	"compress/zlib"
	"crypto/md5"
	"fmt"
	"hash/crc32"
	"io"
	"log/slog"
	"os"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
	rpc "google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/buffer"
	"peregrine/internal/message"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/store/commitlog"
	"peregrine/wire"
)

// This file tests the one way to read messages, store.Views, through every protocol.

const roomyFiles = "mappedFileSizeCommitLog=16777216"

// bodyOf returns a body that begins with its number, and that differs from the others everywhere.
func bodyOf(number, size int) []byte {
	body := fmt.Append(nil, number, ":")
	for random := NewRand(uint64(number)); len(body) < size; {
		body = fmt.Appendf(body, "%x", random.Uint64())
	}
	return body[:size]
}

// summarize lets a failure show large bodies in one line.
func summarize(bodies [][]byte) (text string) {
	for _, body := range bodies {
		text += fmt.Sprintf("%.2s%d:%08x ", body, len(body), crc32.ChecksumIEEE(body))
	}
	return text
}

func dialSDK(b *Broker, language, version string, options ...rpc.DialOption) *GRPCClient {
	c := b.DialGRPC("c", options...)
	c.Ctx = metadata.NewOutgoingContext(c.Ctx,
		metadata.Pairs("x-mq-client-id", language+version, "x-mq-language", language, "x-mq-client-version", version))
	return c
}

// A reader returns the bodies of the next response for a group, from queue 0 of topic T.
type reader func() [][]byte

// readers has a way to read for each protocol. sql is an SQL92 filter, or empty.
var readers = map[string]func(b *Broker, group, sql string) reader{
	"pull": func(b *Broker, group, sql string) reader {
		c, h := b.Connect(), PullAs(group, "T")
		if sql != "" {
			h = SQLPull(PullHeader("T", 0, 0, sql))
		}
		return func() [][]byte {
			response := c.Pull(h)
			next, _ := response.GetExt("nextBeginOffset")
			fmt.Sscan(string(next), &h.QueueOffset)
			return bodiesIn(b.T, response)
		}
	},
	"pop": func(b *Broker, group, sql string) reader {
		c, h := b.Connect(), PopHeader(group, "T", 20_000)
		h.ExpType, h.Exp = wire.ExpressionSQL92, sql
		return func() [][]byte { return bodiesIn(b.T, c.Call(wire.RequestPopMessage, h, nil)) }
	},
	"gRPC with MD5": func(b *Broker, group, sql string) reader { return receiverOf(dialSDK(b, "RUST", "5"), group, sql) },
	"gRPC with CRC32": func(b *Broker, group, sql string) reader {
		return receiverOf(dialSDK(b, "JAVA", "5", rpc.WithInitialWindowSize(4<<20), rpc.WithInitialConnWindowSize(4<<20)), group, sql)
	},
	"gRPC with a small window": func(b *Broker, group, sql string) reader {
		return receiverOf(dialSDK(b, "JAVA", "6", rpc.WithInitialWindowSize(70_000)), group, sql)
	},
}

func bodiesIn(t testing.TB, response *wire.Command) (bodies [][]byte) {
	for _, v := range Records(t, response.Body) {
		bodies = append(bodies, bytes.Clone(v.Body)) // the client reuses its buffer
	}
	return bodies
}

func receiverOf(c *GRPCClient, group, sql string) reader {
	r := ReceiveOf("T", group)
	if sql != "" {
		r.FilterExpression = &pb.FilterExpression{Type: pb.FilterType_SQL, Expression: sql}
	}
	return func() (bodies [][]byte) {
		_, messages, err := c.Poll(c.Ctx, r)
		if err != nil {
			c.T.Errorf("receive: %v", err)
		}
		for _, m := range messages {
			bodies = append(bodies, m.Body)
		}
		return bodies
	}
}

func (next reader) expect(t *testing.T, what string, want [][]byte) {
	t.Helper()
	var got [][]byte
	for began := time.Now(); len(got) < len(want) && time.Since(began) < WaitMax && !t.Failed(); {
		got = append(got, next()...)
	}
	if !slices.EqualFunc(got, want, bytes.Equal) {
		t.Errorf("%s:\n got %s\nwant %s", what, summarize(got), summarize(want))
	}
}

// storeBodies sends messages of the given sizes to T, each with its number in the property n.
func storeBodies(b *Broker, properties string, sizes ...int) (bodies [][]byte) {
	b.AddTopic("T", "", 1)
	for n, size := range sizes {
		bodies = append(bodies, bodyOf(n, size))
		b.Admin.MustSend(SendHeader("T", 0, fmt.Sprintf("%sn\x01%d\x02", properties, n)), bodies[n])
	}
	b.Settle()
	return bodies
}

func TestEveryProtocolDeliversTheSameBytesFromMemoryAndFromTheDisk(t *testing.T) {
	t.Parallel()
	// Long properties do not fit the end of a record that a filter reads first.
	for name, properties := range map[string]string{"short properties": "", "long properties": LongTextProperty} {
		t.Run(name, func(t *testing.T) {
			b := Start(t, WithGRPC(), With(roomyFiles, "enablePropertyFilter=true", "peregrine.eventLoops=4"))
			bodies := storeBodies(b, properties, 10, 1000, 5000, 9000, 40_000, 300_000, 20, 1_100_000, 16_384)
			groups := 0
			for _, place := range []string{"memory", "disk"} {
				if place == "disk" {
					b.Restart(b.Disk)
				}
				for protocol, open := range readers {
					groups += 2
					open(b, fmt.Sprint("G", groups), "").expect(t, protocol+" from "+place, bodies)
					open(b, fmt.Sprint("G", groups+1), "n < 2 OR n = 4 OR n > 6").expect(t, protocol+" with SQL92 from "+place,
						slices.Concat(bodies[:2], bodies[4:5], bodies[7:]))
				}
			}
		})
	}
}

// A view into the log's mapping keeps its bytes after its release, so only poisoning shows a
// response that is written too late. The test is not parallel, because poisoning is process-wide.
func TestNoResponseUsesAViewAfterItsRelease(t *testing.T) {
	if !buffer.Poisons {
		buffer.Poisons = true
		t.Cleanup(func() { buffer.Poisons = false })
	}
	b := Start(t, WithGRPC(), With(roomyFiles))
	bodies := storeBodies(b, "", 10, 5000, 40_000, 300_000, 20)
	groups := 0
	for protocol, open := range readers {
		groups++
		open(b, fmt.Sprint("G", groups), "").expect(t, protocol, bodies)
	}

	// Each of these messages is delivered in a piece of its own.
	for n := range 3 {
		bodies = append(bodies, bodyOf(n, 150_000))
		compressed("zlib", bodies[len(bodies)-1]).send(b, fmt.Sprint(n))
	}
	b.Settle()
	// Only one receive may be needed. A poisoned body cannot be decompressed, and a further receive
	// would hide that by reading the message again.
	got := receiverOf(dialSDK(b, "JAVA", "5"), "Inflating", "")()
	testutil.Equal(t, "the bodies of a receive in pieces", summarize(got), summarize(bodies))
}

func TestOnlyTheLargeBodiesThatAFilterSelectsAreFetchedFromTheDisk(t *testing.T) {
	t.Parallel()
	const size = 400_000
	for protocol, open := range readers {
		t.Run(protocol, func(t *testing.T) {
			disk := faultfs.New()
			b := Start(t, OnDisk(disk), WithGRPC(), With(roomyFiles, "enablePropertyFilter=true"))
			bodies := storeBodies(b, "", size, size, size, size, size, size)
			b.Admin.FillLog(b) // a pop appends to the log, which brings the pages at its end into memory
			b.Restart(disk)
			var middles []commitlog.Range
			for n := range bodies {
				middle := message.PhyOffset(b.OffsetOf("T", 0, message.QueueOffset(n)) + size/2)
				middles = append(middles, commitlog.Range{From: middle, To: middle + 1})
			}
			cachedBodies := func() (numbers []int) {
				for n, middle := range middles {
					if b.Store.CommitLog().IsCached(middle) {
						numbers = append(numbers, n)
					}
				}
				return numbers
			}
			testutil.Eventually(t, "the eviction of the log", func() bool {
				disk.Evict()
				return len(cachedBodies()) == 0
			})

			// One pull has room for only one of these messages, so the second is fetched ahead.
			got := open(b, "G", "n = 1 OR n = 4")()
			testutil.Equal(t, "the first message", summarize(got[:min(len(got), 1)]), summarize(bodies[1:2]))
			testutil.Equal(t, "the bodies in memory", fmt.Sprint(cachedBodies()), "[1 4]")
		})
	}
}

func TestForwardedReceivesDeliverLargeBodies(t *testing.T) {
	t.Parallel()
	oneAddress(t, func(t *testing.T, brokers, entries [2]*Broker) {
		for _, b := range brokers {
			bodies := [][]byte{bodyOf(0, 100), bodyOf(1, 40_000), bodyOf(2, 50_000)}
			for _, body := range bodies {
				b.Connect().MustSend(SendHeader("T", 0, ""), body)
			}
			b.Settle()
			var got [][]byte
			for _, m := range dialSDK(entries[0], "JAVA", "5").Receive(receiveFrom(b.Config.BrokerName), len(bodies)) {
				got = append(got, m.Body)
			}
			testutil.Equal(t, "the bodies from "+b.Config.BrokerName, summarize(got), summarize(bodies))
		}
	})
}

func TestOnlyKnownSDKsGetACRC32(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC())
	b.AddTopic("T", "", 1)
	body := []byte("c") // its CRC32 is 06B9DF6F, which the SDKs for Java and Go spell without the zero
	b.Admin.MustSend(SendHeader("T", 0, ""), body)
	withMD5 := fmt.Sprintf("MD5 %X", md5.Sum(body))
	for i, row := range []struct{ language, version, want string }{
		{"JAVA", "5.0.0", "CRC32 6B9DF6F"},
		{"GO", "5.1.4", "CRC32 6B9DF6F"},
		{"GO", "5.0.1-rc1", withMD5},
		{"PYTHON", "5.1.2", withMD5},
		{"HTTP", "5.1.4", withMD5}, // the SDK for Node.js
	} {
		digest := dialSDK(b, row.language, row.version).Receive(ReceiveOf("T", fmt.Sprint("G", i)), 1)[0].SystemProperties.BodyDigest
		testutil.Equal(t, "the digest for "+row.language+" "+row.version, fmt.Sprint(digest.Type, " ", digest.Checksum), row.want)
	}
}

// flipBodyBit corrupts the middle of the record at an offset of T, which is in the first log file.
func flipBodyBit(t *testing.T, b *Broker, offset message.QueueOffset, size int) {
	at := b.OffsetOf("T", 0, offset) + int64(size)/2
	f, err := b.Disk.OpenFile(b.Store.CommitLog().Segments()[0].Path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	defer f.Close()
	if _, err := f.WriteAt([]byte{0xFF}, at); err != nil {
		t.Fatal(err)
	}
}

// A pop chooses a large message before it reads the body, so it finds the corruption late.
func TestCorruptBodyFromTheDiskIsNotDelivered(t *testing.T) {
	t.Parallel()
	for _, size := range []int{1000, 50_000} {
		b := Start(t, WithGRPC(), With(roomyFiles, "enablePropertyFilter=true"))
		bodies := storeBodies(b, "", size, size, size)
		b.Restart(b.Disk)
		flipBodyBit(t, b, 1, size)
		groups := 0
		for protocol, open := range readers {
			for _, sql := range []string{"", "n < 9"} {
				groups++
				what := fmt.Sprintf("%s with filter %q, %d bytes", protocol, sql, size)
				open(b, fmt.Sprint("G", groups), sql).expect(t, what, [][]byte{bodies[0], bodies[2]})
			}
		}
		testutil.Equal(t, "reported corruptions", b.Store.CorruptionCount(), 1)
	}
}

func TestOrderedPopGoesOnAfterACorruptBody(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With(roomyFiles))
	bodies := storeBodies(b, "", 50_000, 50_000, 50_000)
	b.Restart(b.Disk)
	flipBodyBit(t, b, 1, 50_000)
	c, h := b.Connect(), PopHeader("G", "T", 20_000)
	h.Order = true
	reader(func() (got [][]byte) {
		popped := c.ParsePop(h, c.Call(wire.RequestPopMessage, h, nil))
		if len(popped) > 1 {
			t.Errorf("one pop got %d messages, so the last has overtaken the unreadable message", len(popped))
		}
		for _, m := range popped {
			c.MustCall(wire.RequestAckMessage, &m.Ack, "")
			got = append(got, []byte(m.Text))
		}
		return got
	}).expect(t, "an ordered group", [][]byte{bodies[0], bodies[2]})
}

// The record is of this run, but the kernel has evicted it, and gets it back from a bad disk.
func TestRecordThatReturnsToMemoryIsValidated(t *testing.T) {
	t.Parallel()
	b := Start(t, OnEvictingDisk())
	bodies := storeBodies(b, "", 1000, 1000, 1000)
	evicted := &b.Disk.(*EvictingFS).Evicted
	phy := message.PhyOffset(b.OffsetOf("T", 0, 1))
	evicted.Store(int64(phy))
	testutil.Eventually(t, "the record to count as old", func() bool { return !b.Store.CommitLog().IsResident(phy, phy+1) })
	flipBodyBit(t, b, 1, 1000)
	evicted.Store(-1)
	for _, protocol := range []string{"pull", "pop"} {
		readers[protocol](b, protocol, "").expect(t, protocol, [][]byte{bodies[0], bodies[2]})
	}
}

// The kernel has evicted the record, and a backup has read it from a bad disk into the page cache
// again. The broker has seen neither.
func TestRecordThatAnotherProgramHasReadIsValidated(t *testing.T) {
	t.Parallel()
	for _, size := range []int{1000, 50_000} {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			t.Parallel()
			b := Start(t, WithGRPC(), With(roomyFiles, "enablePropertyFilter=true"))
			bodies := storeBodies(b, "", size, size, size)
			phy := message.PhyOffset(b.OffsetOf("T", 0, 1))
			testutil.Eventually(t, "the record to count as old", func() bool { return b.Store.CommitLog().RecentStart() > phy })
			flipBodyBit(t, b, 1, size)
			groups := 0
			for protocol, open := range readers {
				for _, sql := range []string{"", "n < 9"} {
					groups++
					what := fmt.Sprintf("%s with filter %q", protocol, sql)
					open(b, fmt.Sprint("G", groups), sql).expect(t, what, [][]byte{bodies[0], bodies[2]})
				}
			}
			testutil.Equal(t, "reported corruptions", b.Store.CorruptionCount(), 1)
		})
	}
}

func TestPopLoadsLargeBodiesWithoutItsLock(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDisk(disk), WithGRPC(), With("mappedFileSizeCommitLog=131072"))
	storeBodies(b, "", 10, 50_000)
	b.Admin.FillLog(b) // a start maps only the last file
	b.Restart(disk)
	slow, other, h := b.Connect(), b.Connect(), PopHeader("G", "T", 20_000)
	h.MaxMsgNums = 1
	first := other.ParsePop(h, other.Call(wire.RequestPopMessage, h, nil))

	// The reads of the header and of the properties pass, and the read of the body hangs.
	gate := NewGate(t)
	disk.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "/data/commitlog/*", After: 2, Gate: gate})
	slow.Write(slow.FrameOf(wire.RequestPopMessage, h))
	gate.Await(t, 1)
	other.MustCall(wire.RequestAckMessage, &first[0].Ack, "")
	gate.Open()
	testutil.Equal(t, "the large message", summarize(bodiesIn(t, slow.Receive())), summarize([][]byte{bodyOf(1, 50_000)}))
}

func TestClientThatStopsReadingPinsNoFile(t *testing.T) {
	t.Parallel()
	var packed bytes.Buffer
	w := zlib.NewWriter(&packed)
	w.Write(make([]byte, 200<<10))
	w.Close()
	receive := func(language string) func(*testing.T, *Broker) {
		return func(t *testing.T, b *Broker) {
			c := DialHTTP2(t, b.GRPCTarget)
			c.Metadata = metadata.Pairs("x-mq-language", language)
			c.Call(pb.MessagingService_ReceiveMessage_FullMethodName, Encode(ReceiveOf("T", "G")), 0)
			testutil.Eventually(t, "the receive", func() bool { return b.Stats().Pops.InFlight > 0 })
		}
	}
	for name, row := range map[string]struct {
		isCompressed bool
		stall        func(*testing.T, *Broker)
	}{
		"gRPC with CRC32":           {false, receive("JAVA")},
		"gRPC with MD5":             {false, receive("RUST")},
		"gRPC with bodies to unzip": {true, receive("JAVA")},
		"pull and pop": {false, func(t *testing.T, b *Broker) {
			c := b.Connect()
			for i := range 100 {
				c.Write(c.FrameOf(wire.RequestPopMessage, PopHeader(fmt.Sprint("G", i%20), "T", 20_000)))
				c.Write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, 1, PullHeader("T", 0, 0, "*")))
			}
			testutil.Eventually(t, "unsent output", func() bool { return b.Stats().Network.OutboundPending > 0 })
		}},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			b := Start(t, WithGRPC(), With(Expiring...), With("mappedFileSizeCommitLog=1048576", "fileReservedTime=72"))
			b.AddTopic("T", "", 1)
			h, body := SendHeader("T", 0, ""), bodyOf(0, 100_000)
			if row.isCompressed {
				h.SysFlag, body = message.SysFlagCompressed, packed.Bytes()
			}
			for range 8 {
				b.Admin.MustSend(h, body)
			}
			for range 3 {
				b.Admin.MustSend(SendHeader("Filler", 0, ""), make([]byte, 900_000))
			}
			b.Settle()
			row.stall(t, b)

			log := b.Store.CommitLog()
			deleted, err := log.DeleteOldest(false)
			if err != nil {
				t.Fatal(err)
			}
			defer deleted.Close()
			testutil.Eventually(t, "the deleted file to be unmapped", func() bool { return !deleted.Mapped() })
		})
	}
}

// A new SQL92 filter and the MD5 of large bodies both need another goroutine. That goroutine still
// has the views when the loop learns that the client has gone. Shutdown finds any that are left.
func TestClientsThatLeaveAtOncePinNoFile(t *testing.T) {
	t.Parallel()
	for name, ask := range map[string]func(t *testing.T, b *Broker, group string, n int) io.Closer{
		"pull": func(_ *testing.T, b *Broker, _ string, n int) io.Closer {
			c, h := b.Connect(), SQLPull(PullHeader("T", 0, 0, fmt.Sprint("n < ", 10+n)))
			c.Write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, 1, h))
			return c
		},
		"gRPC": func(t *testing.T, b *Broker, group string, _ int) io.Closer {
			c, delivered := DialHTTP2(t, b.GRPCTarget), b.Stats().Pops.Delivered
			c.Call(pb.MessagingService_ReceiveMessage_FullMethodName, Encode(ReceiveOf("T", group)), 0)
			for began := time.Now(); b.Stats().Pops.Delivered == delivered && time.Since(began) < WaitMax; {
				runtime.Gosched()
			}
			return c.Conn
		},
	} {
		t.Run(name, func(t *testing.T) {
			b := Start(t, WithGRPC(), With(roomyFiles, "enablePropertyFilter=true"))
			bodies := storeBodies(b, "", 200_000, 2_000_000)
			for n := range 30 {
				ask(t, b, fmt.Sprint("G", n), n).Close()
			}
			readers["pull"](b, "last", "n < 5").expect(t, "a later pull", bodies)
			testutil.Equal(t, "a clean stop", b.Shutdown(), true)
		})
	}
}

// Together the clients ask for many times the outbound budget.
func TestManyConsumersOfLargeMessagesKeepTheirConnections(t *testing.T) {
	const clients, count, size = 200, 4, 220_000
	rows := []struct {
		name     string
		isOnDisk bool
		loops    int
	}{
		{"memory, 1 loop", false, 1}, {"disk, 4 loops", true, 4},
		{"memory, 4 loops", false, 4}, {"disk, 1 loop", true, 1},
	}
	for _, row := range testutil.Rounds(rows[:2], rows) {
		t.Run(row.name, func(t *testing.T) {
			loops := fmt.Sprint("peregrine.eventLoops=", row.loops)
			b := Start(t, WithGRPC(), WithOptions(WithNetworkBudget(24<<20)), With(roomyFiles, loops))
			bodies := storeBodies(b, "", slices.Repeat([]int{size}, count)...)
			if row.isOnDisk {
				b.Restart(b.Disk)
			}
			for n, protocol := range []string{"pull", "pop", "gRPC with a small window", "gRPC with MD5"} {
				var consumers sync.WaitGroup
				for i := range clients {
					next := readers[protocol](b, fmt.Sprint("G", n, "-", i), "")
					consumers.Go(func() { next.expect(t, protocol, bodies) })
				}
				consumers.Wait()
				testutil.Equal(t, protocol+": connections that were closed for memory", b.Evicted(), 0)
			}
		})
	}
}

// Without the bytes of those results being counted as gone, the workers would pause for ever.
func TestResultsForClosedConnectionsDoNotStopTheWorkers(t *testing.T) {
	t.Parallel()
	disk := faultfs.New()
	b := Start(t, OnDisk(disk), WithGRPC(), WithOptions(WithNetworkBudget(4<<20)), With("mappedFileSizeCommitLog=262144"))
	bodies := storeBodies(b, "", 200_000)
	b.Admin.FillLog(b)
	b.Restart(disk)
	for range 3 { // the limit is a sixteenth of the budget
		// The gate may catch a further read of the previous pull, so it does not show that the
		// broker has accepted and counted this connection. A response does.
		c := b.Connect()
		c.MustCall(wire.RequestGetAllTopicConfig, nil, "")
		gate := NewGate(t)
		remove := disk.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "/data/commitlog/" + FirstFile, Gate: gate})
		c.Write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, 1, PullHeader("T", 0, 0, "*")))
		gate.Await(t, 1)
		open := b.Gateway().Net().Stats().Connections
		c.Close()
		testutil.Eventually(t, "the close", func() bool { return b.Gateway().Net().Stats().Connections < open })
		remove()
		gate.Open()
	}
	readers["pull"](b, "G", "").expect(t, "a later pull", bodies)
}

// hangPull starts a broker with a pull whose worker finishes a second after a drain of 5 s has
// ended. Its result has views of the log's mapping.
func hangPull(t *testing.T) *Broker {
	disk := faultfs.New()
	b, c := Start(t, OnDisk(disk)).ConnectWithTopic()
	for range 5000 { // more than the queue's ring holds
		c.MustSend(SendHeader("T", 0, ""), []byte("x"))
	}
	b.Settle()
	gate := NewGate(t)
	disk.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "/data/consumequeue/T/0/*", Gate: gate})
	c.Write(wire.AppendPullRequest(nil, c.Encoding, wire.RequestPullMessage, 1, PullHeader("T", 0, 0, "*")))
	gate.Await(t, 1)
	time.AfterFunc(6*time.Second, gate.Open)
	return b
}

// hangPop is hangPull for a pop. It takes an old and a new message, and the read of the old body
// hangs.
func hangPop(t *testing.T) *Broker {
	disk := faultfs.New()
	b := Start(t, OnDisk(disk), WithGRPC(), With("mappedFileSizeCommitLog=131072"))
	storeBodies(b, "", 50_000)
	b.Admin.FillLog(b)
	b.Restart(disk)
	c := b.Connect()
	c.MustSend(SendHeader("T", 0, ""), []byte("new"))
	b.Settle()
	gate := NewGate(t)
	disk.Inject(faultfs.Fault{Op: faultfs.OpRead, Path: "/data/commitlog/" + FirstFile, After: 2, Gate: gate})
	c.Write(c.FrameOf(wire.RequestPopMessage, PopHeader("G", "T", 20_000)))
	gate.Await(t, 1)
	time.AfterFunc(6*time.Second, gate.Open)
	return b
}

// hangEncoding returns when a goroutine that encodes the only message of a gRPC receive has begun
// to hang for 6 s. The body is corrupt, and the warning about that hangs. The message is in the
// log's first file.
func hangEncoding(t *testing.T) (_ *Broker, client io.Closer) {
	hangs := make(chan struct{})
	hang := func(_ []string, a slog.Attr) slog.Attr {
		if strings.HasPrefix(a.Value.String(), "cannot decompress a message") {
			close(hangs)
			time.Sleep(6 * time.Second)
		}
		return a
	}
	logger := slog.New(slog.NewTextHandler(io.Discard, &slog.HandlerOptions{ReplaceAttr: hang}))
	b := Start(t, WithOptions(broker.Options{Logger: logger}), WithGRPC(), With("mappedFileSizeCommitLog=131072"))
	b.AddTopic("T", "", 1)
	storedBody{bytes: []byte("corrupt"), sysFlag: message.SysFlagCompressed}.send(b, "X")
	b.Admin.FillLog(b)
	b.Settle()
	c := DialHTTP2(t, b.GRPCTarget)
	c.Call(pb.MessagingService_ReceiveMessage_FullMethodName, Encode(ReceiveOf("T", "G")), 0)
	<-hangs
	return b, c.Conn
}

func TestViewsOfAClientThatHasLeftLastUntilTheyAreEncoded(t *testing.T) {
	t.Parallel()
	testutil.InVirtualTime(t, func(t *testing.T) {
		b, client := hangEncoding(t)
		client.Close()
		deleted, err := b.Store.CommitLog().DeleteOldest(false)
		if err != nil {
			t.Fatal(err)
		}
		defer deleted.Close()
		time.Sleep(3 * time.Second)
		testutil.Equal(t, "the file is mapped during the encoding", deleted.Mapped(), true)
		time.Sleep(6 * time.Second)
		testutil.Equal(t, "the file is mapped after the encoding", deleted.Mapped(), false)
	})
}

// closeAfterDrain stops b, and reports whether the store has then found a pinned file.
func closeAfterDrain(b *Broker, keepsPorts bool) (isPinned bool) {
	b.T.Helper()
	testutil.Equal(b.T, "the stop is clean", b.ShutdownUnchecked(keepsPorts), true)
	return strings.Contains(b.Log.String(), "BUG: a commitlog file is still pinned")
}

// No loop takes the worker's result, because the loops have stopped or no longer serve the broker.
func TestReadThatOutlastsTheDrainLeavesNoFilePinned(t *testing.T) {
	t.Parallel()
	for protocol, hang := range map[string]func(*testing.T) *Broker{"pull": hangPull, "pop": hangPop} {
		for stop, keepsPorts := range map[string]bool{"shutdown": false, "change of role": true} {
			t.Run(protocol+", "+stop, func(t *testing.T) {
				testutil.InVirtualTime(t, func(t *testing.T) {
					testutil.Equal(t, "a file is pinned", closeAfterDrain(hang(t), keepsPorts), false)
				})
			})
		}
	}
}

func TestLeakedViewIsReportedAlthoughTheDrainTimesOut(t *testing.T) {
	t.Parallel()
	testutil.InVirtualTime(t, func(t *testing.T) {
		b := hangPull(t)
		var leaked commitlog.Pins
		b.Store.Slice(&leaked, 0, 1)
		testutil.Equal(t, "a file is pinned", closeAfterDrain(b, false), true)
	})
}

// The records of the later pieces must be copies, because the views are released after the first.
func TestInflatedPiecesKeepTheirBodies(t *testing.T) {
	t.Parallel()
	b := Start(t, WithGRPC(), With(roomyFiles))
	b.AddTopic("T", "", 1)
	h := SendHeader("T", 0, "")
	h.SysFlag = message.SysFlagCompressed
	var bodies [][]byte
	for n := range 8 {
		bodies = append(bodies, bodyOf(n, 150_000))
		var packed bytes.Buffer
		w := zlib.NewWriter(&packed)
		w.Write(bodies[n])
		w.Close()
		b.Admin.MustSend(h, packed.Bytes())
	}
	b.Restart(b.Disk) // so that the views are in pooled buffers, which other consumers reuse
	var consumers sync.WaitGroup
	for i := range 8 {
		next := readers["gRPC with a small window"](b, fmt.Sprint("G", i), "")
		consumers.Go(func() { next.expect(t, "inflated bodies", bodies) })
	}
	consumers.Wait()
}
