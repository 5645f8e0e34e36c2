//go:build full

package replication

import (
	"crypto/tls"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/interop"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

var promotionSettings = interop.Conf{"messageDelayLevel": "1s 2s 3s", "recallMessageEnable": "true", "transactionTimeOut": "500",
	"transactionCheckInterval": "500", "transactionCheckMax": "1000", "slaveTimeout": "20000"}

// promotion prepares state on a master, and returns a check for the successor. The master is killed
// as soon as it returns. Unless exact is set, the successor may repeat the master's last work.
type promotion func(t *testing.T, master *interop.Replica, exact bool) (check func(successor *interop.Replica))

// sendNumbers pipelines messages whose bodies are the numbers from 0 to n-1, and returns the fields
// of the responses.
func sendNumbers(r *interop.Replica, t *testing.T, topic string, n int, sysFlag int32, properties func(i int) string) []interop.Conf {
	t.Helper()
	c, err := r.Dial()
	interop.Must(t, err)
	defer c.Close()
	responses := make([]interop.Conf, n)
	for written, read := 0, 0; read < n; read++ {
		for ; written < min(n, read+64); written++ {
			h := interop.SendHeader(topic, 0, fmt.Sprintf("UNIQ_KEY\x01%s%d\x02%s", topic, written, properties(written)))
			h.SysFlag = sysFlag
			_, err := c.WriteRequest(wireclient.Send(h, fmt.Append(nil, written)), interop.RawTimeout)
			interop.Must(t, err)
		}
		cmd, err := c.Receive()
		interop.Must(t, err)
		interop.Must(t, wireclient.Check(wire.RequestSendMessageV2, cmd))
		fields := interop.Conf{}
		for _, key := range []string{"msgId", "queueOffset", "recallHandle"} {
			value, _ := cmd.GetExt(key)
			fields[key] = string(value)
		}
		responses[cmd.Opaque-1] = fields
	}
	return responses
}

func noProperties(int) string { return "" }

// expectNumbers waits until a topic has the numbers from 0 to n-1, and requires that it has nothing
// else.
func expectNumbers(r *interop.Replica, t *testing.T, topic string, n int, once bool) {
	t.Helper()
	interop.Await(t, "the messages of "+topic, func() error {
		count, err := r.Bodies(topic)
		return interop.Unless(len(count) >= n, "%v has %d of %d: %v", r, len(count), n, err)
	})
	time.Sleep(500 * time.Millisecond) // for those that must not come
	count, err := r.Bodies(topic)
	interop.Must(t, err)
	repeats := 0
	for body, times := range count {
		if i, err := strconv.Atoi(body); err != nil || i >= n {
			t.Errorf("%s has the message %q", topic, body)
		}
		repeats += times - 1
	}
	if repeats > 0 {
		map[bool]func(string, ...any){true: t.Errorf, false: t.Logf}[once]("%s has %d repeats", topic, repeats)
	}
}

// awaitSome returns once a topic has n messages.
func awaitSome(r *interop.Replica, t *testing.T, topic string, n int) {
	t.Helper()
	interop.Await(t, "the first messages of "+topic, func() error {
		a, err := interop.Call(r.Addr(), int(wire.RequestGetMaxOffset), interop.Conf{"topic": topic, "queueId": "0"}, nil)
		end, _ := strconv.Atoi(a.ExtFields["offset"])
		return interop.Unless(end >= n, "%d of %d, %v", end, n, err)
	})
}

func promoteDelays(t *testing.T, master *interop.Replica, exact bool) func(*interop.Replica) {
	const n = 10_000
	master.CreateTopic("Delays", 1)
	sendNumbers(master, t, "Delays", n, 0, func(i int) string { return fmt.Sprintf("DELAY\x01%d\x02", 1+i%3) })
	awaitSome(master, t, "Delays", n/2)
	return func(r *interop.Replica) { expectNumbers(r, t, "Delays", n, exact) }
}

func promoteTimers(t *testing.T, master *interop.Replica, exact bool) func(*interop.Replica) {
	const n = 3000
	master.CreateTopic("Timers", 1)
	due := func(ms int) string { return fmt.Sprintf("TIMER_DELAY_MS\x01%d\x02", ms) }
	recalled, err := master.Send("Timers", "UNIQ_KEY\x01recalled\x02"+due(7000), "recalled")
	interop.Must(t, err)
	handle, _ := recalled.GetExt("recallHandle")
	_, err = master.Call(wire.RequestRecallMessage, wire.RecallMessageRequestHeader{Topic: "Timers", RecallHandle: string(handle)}, "")
	interop.Must(t, err)
	sendNumbers(master, t, "Timers", n, 0, func(i int) string { return due(1000 + i*7000/n) })
	awaitSome(master, t, "Timers", n/4)
	return func(r *interop.Replica) { expectNumbers(r, t, "Timers", n, exact) }
}

// Of 60 transactions, the first 20 are committed on the master, the next 20 after a check by the
// successor, and the others are rolled back on either.
func promoteTransactions(t *testing.T, master *interop.Replica, exact bool) func(*interop.Replica) {
	master.CreateTopic("Halves", 1)
	halves := sendNumbers(master, t, "Halves", 60, message.SysFlagTransactionPrepared,
		func(int) string { return "TRAN_MSG\x01true\x02PGROUP\x01Deciders\x02" })
	end := func(r *interop.Replica, i int, h wire.EndTransactionRequestHeader) error {
		h.ProducerGroup, h.MsgID, h.CommitOrRollback = "Deciders", fmt.Sprint("Halves", i), message.SysFlagTransactionCommit
		if i >= 40 {
			h.CommitOrRollback = message.SysFlagTransactionRollback
		}
		_, err := r.Call(wire.RequestEndTransaction, h, "")
		return err
	}
	for i, half := range slices.Backward(halves) {
		if i < 20 || i >= 50 {
			var h wire.EndTransactionRequestHeader
			h.TranStateTableOffset, _ = strconv.ParseInt(half["queueOffset"], 10, 64)
			h.CommitLogOffset, _ = strconv.ParseInt(half["msgId"][16:], 16, 64)
			interop.Must(t, end(master, i, h))
		}
	}
	awaitSome(master, t, "Halves", 20)
	return func(r *interop.Replica) {
		c, err := r.Dial()
		interop.Must(t, err)
		defer c.Close()
		_, err = interop.CallOK(c, wire.RequestHeartBeat, nil,
			`{"clientID":"c","producerDataSet":[{"groupName":"Deciders"}],"consumerDataSet":[]}`)
		interop.Must(t, err)
		for open := map[int]bool{}; len(open) < 30; {
			var h wire.CheckTransactionStateRequestHeader
			var v message.View
			cmd, err := c.Receive()
			interop.Must(t, err)
			interop.Must(t, wire.DecodeHeader(cmd, &h))
			interop.Must(t, message.ParseView(cmd.Body, &v))
			i, _ := strconv.Atoi(string(v.Body))
			if i < 20 {
				t.Errorf("the committed transaction %d was checked", i)
			} else if i < 50 {
				open[i] = true
			}
			_ = end(r, i, wire.EndTransactionRequestHeader{TranStateTableOffset: h.TranStateTableOffset, CommitLogOffset: h.CommitLogOffset,
				FromTransactionCheck: new(true)}) // a repeated check may be too late
		}
		expectNumbers(r, t, "Halves", 40, exact)
	}
}

// Of 30 messages, the master hands out 20. Ten are acknowledged to it, five to its successor, and
// five never.
func promotePops(t *testing.T, master *interop.Replica, exact bool) func(*interop.Replica) {
	master.CreateTopic("Pops", 1)
	interop.Must(t, interop.CreateGroup(master.Addr(), "Poppers"))
	sendNumbers(master, t, "Pops", 30, 0, noProperties)
	awaitSome(master, t, "Pops", 30)
	pop := func(r *interop.Replica, count int32, invisible time.Duration) (bodies []string, h wire.PopMessageResponseHeader) {
		cmd, err := r.Call(wire.RequestPopMessage, wire.PopMessageRequestHeader{ConsumerGroup: "Poppers", Topic: "Pops", QueueID: -1,
			MaxMsgNums: count, InvisibleTime: invisible.Milliseconds(), BornTime: time.Now().UnixMilli(), ExpType: "TAG", Exp: "*"}, "")
		if err != nil {
			return nil, h
		}
		interop.Must(t, wire.DecodeHeader(cmd, &h))
		var v message.View
		for body := cmd.Body; len(body) > 0; body = body[v.Size:] {
			interop.Must(t, message.ParseView(body, &v))
			bodies = append(bodies, string(v.Body))
		}
		return bodies, h
	}
	first, h := pop(master, 20, 8*time.Second)
	if len(first) != 20 {
		t.Fatalf("popped %v", first)
	}
	ack := func(r *interop.Replica, from, to int64) {
		for i := from; i < to; i++ {
			_, err := r.Call(wire.RequestAckMessage, wire.AckMessageRequestHeader{ConsumerGroup: "Poppers", Topic: "Pops", Offset: i,
				ExtraInfo: fmt.Sprintf("0 %d %d %d 0 broker-a 0 %d", h.PopTime, h.InvisibleTime, h.ReviveQID, i)}, "")
			interop.Must(t, err)
		}
	}
	ack(master, 0, 10)
	_, err := master.Send("Probe", "", "") // POP does not wait for replicas, and this does
	interop.Must(t, err)
	return func(r *interop.Replica) {
		ack(r, 10, 15)
		exact = exact && time.Now().UnixMilli() < h.PopTime+h.InvisibleTime
		got := map[string]int{}
		interop.Await(t, "the unacknowledged messages", func() error {
			bodies, _ := pop(r, 32, time.Hour)
			for _, body := range bodies {
				got[body]++
			}
			for i := 15; i < 30; i++ {
				if got[fmt.Sprint(i)] == 0 {
					return fmt.Errorf("got only %v", got)
				}
			}
			return nil
		})
		if exact && (len(got) != 15 || slices.Max(slices.Collect(maps.Values(got))) != 1) {
			t.Errorf("got %v", got)
		}
	}
}

func promoteNewTopic(t *testing.T, master *interop.Replica, _ bool) func(*interop.Replica) {
	master.CreateTopic("New", 1)
	sendNumbers(master, t, "New", 3, 0, noProperties)
	return func(r *interop.Replica) {
		expectNumbers(r, t, "New", 3, true)
		interop.AwaitRoute(t, interop.Address(r.Ports.NameServer), "New", map[string]int32{"broker-a": 6})
	}
}

func promoteRecreatedTopic(t *testing.T, master *interop.Replica, _ bool) func(*interop.Replica) {
	for _, n := range []int{20, 5} {
		interop.MustCall(t, master.Addr(), wire.RequestDeleteTopicInBroker, interop.Conf{"topic": "Again"}, "")
		master.CreateTopic("Again", 1)
		sendNumbers(master, t, "Again", n, 0, noProperties)
	}
	return func(r *interop.Replica) {
		expectNumbers(r, t, "Again", 5, true)
		if offset := sendNumbers(r, t, "Again", 1, 0, noProperties)[0]["queueOffset"]; offset != "5" {
			t.Errorf("the next message has offset %s", offset)
		}
	}
}

func TestStateSurvivesAFailover(t *testing.T) {
	t.Parallel()
	interop.PeregrineOnly(t)
	g := interop.NewGroup(t, interop.Loopback, promotionSettings).Start()
	for name, prepare := range map[string]promotion{"delays": promoteDelays, "timers": promoteTimers, "transactions": promoteTransactions,
		"pops": promotePops, "new topic": promoteNewTopic, "recreated topic": promoteRecreatedTopic,
		"offsets": func(_ *testing.T, master *interop.Replica, _ bool) func(*interop.Replica) {
			master.CreateTopic(interop.TrafficTopic, 1)
			sendNumbers(master, t, interop.TrafficTopic, 10, 0, noProperties)
			createMetadata(master, "Early")
			for _, r := range g.Others(master) {
				awaitMetadata(r, "Early")
			}
			return func(r *interop.Replica) { awaitMetadata(r, "Early") }
		},
	} {
		t.Log(name)
		master := g.AwaitInSync()
		check := prepare(t, master, true)
		check(g.FailOver(master))
		master.Start()
	}
	// Each replica has been a slave for some of this, and must not take it up again as a master.
	for _, r := range g.Replicas {
		interop.Await(t, "an election", func() error {
			if g.AwaitInSync() != r {
				_ = g.Elect(r)
			}
			_, err := r.Send("Probe", "", "")
			return err
		})
		for topic, n := range map[string]int{"Delays": 10_000, "Timers": 3000, "Halves": 40} {
			expectNumbers(r, t, topic, n, true)
		}
	}
	g.AwaitInSync()
	interop.AwaitEqualLogs(t, g.Replicas...)
	for _, r := range g.Replicas {
		r.Stop()
		r.VerifyStore()
	}
}

func testStateSurvivesTheLossOfAnApacheMaster(t *testing.T) {
	controller := interop.Address(interop.FreeBrokerPort(t))
	ns := interop.StartNameServer(t, "enableControllerInNamesrv=true", "controllerDLegerGroup=g", "controllerDLegerPeers=n0-"+controller,
		"controllerDLegerSelfId=n0")
	g, master, slave := startPair(t, ns, controller, true, false, promotionSettings)
	slave.Start()
	g.AwaitInSync()
	var checks []func(*interop.Replica)
	for _, prepare := range []promotion{promoteDelays, promoteTimers, promotePops} {
		checks = append(checks, prepare(t, master, false))
	}
	g.FailOver(master)
	for _, check := range slices.Backward(checks) {
		check(slave)
	}
}

func TestUsersSurviveAFailover(t *testing.T) {
	t.Parallel()
	interop.PeregrineOnly(t)
	ca := tlstest.NewAuthority(t)
	settings := interop.Merged(interop.ACLSettings, interop.Conf{"peregrine.haAllow": interop.Loopback,
		"peregrine.clusterSecret":              interop.ClusterSecret,
		"innerClientAuthenticationCredentials": `{"accessKey":"root","secretKey":"root-secret"}`})
	for _, setting := range tlstest.MutualSettings(ca.Issue("broker")) {
		key, value, _ := strings.Cut(setting, "=")
		settings[key] = value
	}
	secured := tlstest.Client(t, ca.Issue("test"))
	as := func(r *interop.Replica, user string) *interop.Replica {
		return &interop.Replica{T: t, Ports: r.Ports, Security: wireclient.Security{TLS: func() *tls.Config { return secured },
			Credentials: wire.Credentials{AccessKey: user, SecretKey: user + "-secret"}}}
	}
	g := interop.NewGroup(t, interop.Loopback, settings)
	for _, r := range g.Replicas {
		r.Security = as(r, "root").Security
	}
	master := g.Start().AwaitInSync()
	master.CreateTopic("Open", 1)
	master.CreateTopic("Closed", 1)
	for _, user := range []string{"app", "revoked"} {
		_, err := master.Call(wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: user}, `{"password":"`+user+`-secret"}`)
		interop.Must(t, err)
		_, err = master.Call(wire.RequestAuthCreateACL, wire.ACLRequestHeader{Subject: "User:" + user},
			`{"policies":[{"entries":[{"resource":"Topic:Open","actions":["Pub"],"decision":"Allow"}]}]}`)
		interop.Must(t, err)
	}
	awaitSlaves := func(known bool) {
		for _, r := range g.Others(master) {
			interop.Await(t, "the slaves' users", func() error {
				cmd, err := r.Call(wire.RequestAuthListACL, nil, "")
				return interop.Unless(err == nil && strings.Contains(string(cmd.Body), "revoked") == known, "%+v, %v", cmd, err)
			})
		}
	}
	awaitSlaves(true)
	_, err := master.Call(wire.RequestAuthDeleteUser, wire.UserRequestHeader{Username: "revoked"}, "")
	interop.Must(t, err)
	awaitSlaves(false)
	for range 2 {
		successor := g.FailOver(master)
		for _, c := range []struct {
			user, topic string
			allowed     bool
		}{{"app", "Open", true}, {"app", "Closed", false}, {"revoked", "Open", false}} {
			if _, err := as(successor, c.user).Send(c.topic, "", ""); (err == nil) != c.allowed {
				t.Errorf("%+v: %v", c, err)
			}
		}
		master.Start()
		master = g.AwaitInSync()
	}
}
