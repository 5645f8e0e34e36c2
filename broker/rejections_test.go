package broker_test

import (
	"fmt"
	"regexp"
	"strings"
	"syscall"
	"testing"
	"time"

	. "peregrine/broker/internal/harness"
	"peregrine/internal/sysio/faultfs"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

// Each rejection states its real cause. Disk problems include the path, the usage and the
// threshold, and no percentage is negative.
func TestRejectionsStateTheirCause(t *testing.T) {
	t.Parallel()
	negative := regexp.MustCompile(`(^|[ =:(])-[0-9.]+ ?%|(?i)(percent|ratio|used)[^ =:,]*[ =:"]+-[0-9]`)
	const total = 64 << 20
	for _, c := range []struct {
		name      string
		settings  []string
		provoke   func(b *Broker, fsys *faultfs.FS)
		code      wire.ResponseCode
		contains  []string
		omits     []string // must not appear in the remark
		log       string   // must appear in the log
		unhealthy bool
	}{
		{
			name:    "disk over the ratio",
			provoke: func(b *Broker, fsys *faultfs.FS) { fsys.SetCapacity(total, total*93/100) },
			code:    wire.ResponseServiceNotAvailable, unhealthy: true,
			contains: []string{"disk full: store/commitlog is ", " % used, threshold 90 %"}, log: "disk full; rejecting sends",
		},
		{
			name: "no space although the ratio allows it",
			provoke: func(b *Broker, fsys *faultfs.FS) {
				fsys.SetCapacity(total, total/5)
				fsys.Inject(faultfs.Fault{Op: faultfs.OpAllocate, Path: "0*", Err: syscall.ENOSPC})
			},
			code: wire.ResponseServiceNotAvailable, unhealthy: true,
			contains: []string{"disk full: no space for store/commitlog/0", " % used, threshold 90 %", syscall.ENOSPC.Error()},
			log:      "commitlog preallocation failed",
		},
		{
			name:     "the store is shutting down",
			provoke:  func(b *Broker, fsys *faultfs.FS) { b.Parts().Produce.Shutdown() },
			code:     wire.ResponseServiceNotAvailable,
			contains: []string{"the broker is shutting down"}, omits: []string{"disk", "%"},
		},
		{
			name:     "read-only broker",
			settings: []string{"brokerPermission=4"},
			provoke: func(b *Broker, fsys *faultfs.FS) {
				c := Dial(b.T, b.Addr, wire.EncodingJSON)
				c.Call(wire.RequestUpdateAndCreateTopic,
					&wire.CreateTopicRequestHeader{Topic: "Refused", DefaultTopic: "TBW102", ReadQueueNums: 1, WriteQueueNums: 1, Perm: 6,
						TopicFilterType: "SINGLE_TAG", Order: true}, nil)
			},
			code:     wire.ResponseNoPermission,
			contains: []string{"the broker[127.0.0.1] sending message is forbidden", "brokerPermission is 4"}, omits: []string{"disk", "%"},
		},
		{
			name: "a directory that cannot be written",
			provoke: func(b *Broker, fsys *faultfs.FS) {
				fsys.Inject(faultfs.Fault{Op: faultfs.OpOpen | faultfs.OpAllocate, Path: "0*", Err: syscall.EROFS})
			},
			code: wire.ResponseServiceNotAvailable, unhealthy: true,
			contains: []string{"write failed", "store/commitlog/0", syscall.EROFS.Error()}, omits: []string{"disk full", "%"},
			log: "commitlog preallocation failed",
		},
		{
			name: "no space and statfs fails",
			provoke: func(b *Broker, fsys *faultfs.FS) {
				fsys.Inject(faultfs.Fault{Op: faultfs.OpUsage, Err: syscall.EIO})
				fsys.Inject(faultfs.Fault{Op: faultfs.OpAllocate, Path: "0*", Err: syscall.ENOSPC})
			},
			code: wire.ResponseServiceNotAvailable, unhealthy: true,
			contains: []string{"no space for store/commitlog/0", "usage unknown, threshold 90 %", syscall.ENOSPC.Error()},
			omits:    []string{"% used"}, log: "disk usage unavailable",
		},
		{
			name: "only statfs fails",
			provoke: func(b *Broker, fsys *faultfs.FS) {
				fsys.Inject(faultfs.Fault{Op: faultfs.OpUsage, Err: syscall.EIO})
			},
			code: wire.ResponseSuccess, omits: []string{"disk"}, log: "disk usage unavailable",
		},
	} {
		t.Run(c.name, func(t *testing.T) {
			fsys := faultfs.New()
			b := Start(t, OnDiskAt(fsys, "store"), With(c.settings...), With(SmallFiles))
			client := Dial(t, b.Addr, wire.EncodingBinary)
			if c.settings == nil {
				client.MustSend(SendHeader("Refused", 0, ""), []byte("x"))
			}
			b.Settle() // the faults are meant for the log, and would also hit a queue that has no file yet
			c.provoke(b, fsys)
			body := make([]byte, 100<<10)
			var remark string
			health := ""
			done := func() bool {
				r := client.Send(SendHeader("Refused", 0, ""), body)
				remark = string(r.Remark)
				if err := b.Store.Health(); err != nil {
					health = err.Error()
				}
				return wire.ResponseCode(r.Code) == c.code && (health != "") == c.unhealthy && strings.Contains(b.Log.String(), c.log)
			}
			for deadline := time.Now().Add(WaitMax); !done(); time.Sleep(10 * time.Millisecond) {
				if time.Now().After(deadline) {
					t.Fatalf("last remark %q, health %q, log:\n%s", remark, health, b.Log.String())
				}
			}
			for _, part := range c.contains {
				if !strings.Contains(remark, part) {
					t.Errorf("remark %q lacks %q", remark, part)
				}
				if c.unhealthy && !strings.Contains(health, part) {
					t.Errorf("health %q lacks %q", health, part)
				}
			}
			for _, part := range c.omits {
				if strings.Contains(remark, part) {
					t.Errorf("remark %q contains %q", remark, part)
				}
			}
			for _, text := range []string{remark, health, b.Log.String(),
				string(client.Call(wire.RequestGetBrokerRuntimeInfo, nil, nil).Body)} {
				if found := negative.FindString(text); found != "" {
					t.Errorf("%q in %s", found, text)
				}
			}
			fsys.SetCapacity(0, 0)
		})
	}
	for _, text := range []string{"-1 % used", "usedPercent=-1", `"commitLogDiskRatio":"-1"`, "is -1 %"} {
		if !negative.MatchString(text) {
			t.Errorf("%s would not be noticed", text)
		}
	}
}

// A queue that cannot be written holds dispatch back, and the rejection of a send must name that
// failure. With "system busy", the operator would look for load, and a 4.9 producer would not try
// another broker.
func TestDispatchLagDoesNotHideAFailedDisk(t *testing.T) {
	const queue = "*/consumequeue/T/1/*"
	for _, c := range []struct {
		name  string
		fault faultfs.Fault
		cause string
	}{
		{"a queue's file cannot be created", faultfs.Fault{Op: faultfs.OpOpen, Path: queue, Err: syscall.EROFS}, "write failed"},
		{"a queue fails", faultfs.Fault{Op: faultfs.OpWrite, Path: queue, Err: syscall.EIO}, "write failed"},
		{"a queue has no space", faultfs.Fault{Op: faultfs.OpWrite, Path: queue, Err: syscall.ENOSPC}, "disk full"},
		{"a queue's file has no inode", faultfs.Fault{Op: faultfs.OpOpen, Path: queue, Err: syscall.ENOSPC}, "disk full"},
	} {
		t.Run(c.name, func(t *testing.T) {
			InVirtualTime(t, func(t *testing.T) {
				fsys := faultfs.New()
				fsys.Inject(c.fault)
				b := startWithBlockedQueue(t, fsys)
				for _, wait := range []time.Duration{0, time.Minute} { // dispatch retries for 30 s before it gives up
					time.Sleep(wait)
					response := b.Connect().Send(SendHeader("T", 0, ""), []byte("x"))
					testutil.Equal(t, "the code", wire.ResponseCode(response.Code), wire.ResponseServiceNotAvailable)
					for _, part := range []string{c.cause, "store/consumequeue/T/1/0", c.fault.Err.Error()} {
						testutil.Contains(t, "the remark", string(response.Remark), part)
						testutil.Contains(t, "the broker's health", fmt.Sprint(b.Err()), part)
					}
				}
			})
		})
	}
}

func TestLagIsNotBlamedOnAWriteThatHasSucceededSince(t *testing.T) {
	InVirtualTime(t, func(t *testing.T) {
		fsys := faultfs.New()
		lift := fsys.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "*/consumequeue/T/1/*", Err: syscall.EIO})
		b := startWithBlockedQueue(t, fsys)
		lift()
		b.Settle()
		testutil.Must(t, b.Err())

		gate := NewGate(t)
		fsys.Inject(faultfs.Fault{Op: faultfs.OpWrite, Path: "*/consumequeue/T/2/*", Gate: gate})
		testutil.Equal(t, "the code", sendUntilRejected(t, b.Connect(), 2), wire.ResponseSystemBusy)
		gate.Open()
	})
}

// startWithBlockedQueue starts a broker, and makes it reject sends because of a fault of queue 1.
func startWithBlockedQueue(t *testing.T, fsys *faultfs.FS) *Broker {
	// A checkpoint would wait for the mutex of a stalled queue, which stops virtual time.
	b := Start(t, OnDiskAt(fsys, "store"), With(SmallFiles, "peregrine.dispatchLagMaxMs=100", "flushIntervalConsumeQueue=60000"))
	client := b.Connect()
	client.CreateTopic("T", 3)
	testutil.Equal(t, "the first rejection", sendUntilRejected(t, client, 1), wire.ResponseServiceNotAvailable)
	return b
}

func sendUntilRejected(t *testing.T, client *Client, queueID int32) (code wire.ResponseCode) {
	testutil.Eventually(t, "a rejection", func() bool {
		code = wire.ResponseCode(client.Send(SendHeader("T", queueID, ""), []byte("x")).Code)
		return code != wire.ResponseSuccess
	})
	return code
}

// A send to a broker-only topic is rejected and does not create it. That matters for
// TRANS_CHECK_MAX_TIME_TOPIC, which is created on first use.
func TestForbiddenSendsCreateNoTopic(t *testing.T) {
	b := Start(t)
	c := Dial(t, b.Addr, wire.EncodingJSON)
	before := b.Parts().Topics.Count()
	for _, topic := range []string{"TRANS_CHECK_MAX_TIME_TOPIC", "SCHEDULE_TOPIC_XXXX", "RMQ_SYS_TRANS_HALF_TOPIC",
		"RMQ_SYS_TRANS_OP_HALF_TOPIC", "SELF_TEST_TOPIC", "OFFSET_MOVED_EVENT"} {
		cmd := c.Send(SendHeader(topic, 0, ""), []byte("body"))
		if want := "Sending message to topic[" + topic + "] is forbidden."; wire.ResponseCode(cmd.Code) != wire.ResponseNoPermission ||
			string(cmd.Remark) != want {
			t.Errorf("%s: code %d %q, want 16 %q", topic, cmd.Code, cmd.Remark, want)
		}
	}
	if after := b.Parts().Topics.Count(); after != before {
		t.Errorf("%d topics before, %d after rejected sends", before, after)
	}
}
