//go:build full

package interop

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
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

var promotionSettings = conf{"messageDelayLevel": "1s 2s 3s", "recallMessageEnable": "true", "transactionTimeOut": "500",
	"transactionCheckInterval": "500", "transactionCheckMax": "1000", "slaveTimeout": "20000"}

// promotion prepares state on a master, and returns a check for the successor. The master is killed
// as soon as it returns. Unless exact is set, the successor may repeat the master's last work.
type promotion func(t *testing.T, master *replica, exact bool) (check func(successor *replica))

// failOver kills the master, and returns the successor once it takes sends.
func (g *group) failOver(master *replica) (successor *replica) {
	g.t.Helper()
	master.kill()
	await(g.t, "a successor", func() (err error) {
		if successor, _, err = g.state(); err != nil || successor == master {
			return fmt.Errorf("the master is %v: %v", successor, err)
		}
		_, err = successor.send("Probe", "", "")
		return err
	})
	return successor
}

// send returns an error unless the response is SEND_OK.
func (r *replica) send(topic, properties, body string) (*wire.Command, error) {
	c, err := r.dial()
	if err != nil {
		return nil, err
	}
	defer c.Close()
	cmd, err := c.Send(SendHeader(topic, 0, properties), []byte(body+"."))
	if err == nil {
		err = wireclient.Check(wire.RequestSendMessageV2, cmd)
	}
	return cmd, err
}

// sendNumbers pipelines messages whose bodies are the numbers from 0 to n-1, and returns the fields
// of the responses.
func (r *replica) sendNumbers(t *testing.T, topic string, n int, sysFlag int32, properties func(i int) string) []conf {
	t.Helper()
	c, err := r.dial()
	must(t, err)
	defer c.Close()
	responses := make([]conf, n)
	for written, read := 0, 0; read < n; read++ {
		for ; written < min(n, read+64); written++ {
			h := SendHeader(topic, 0, fmt.Sprintf("UNIQ_KEY\x01%s%d\x02%s", topic, written, properties(written)))
			h.SysFlag = sysFlag
			_, err := c.WriteRequest(wireclient.Send(h, fmt.Append(nil, written)), rawTimeout)
			must(t, err)
		}
		cmd, err := c.Receive()
		must(t, err)
		must(t, wireclient.Check(wire.RequestSendMessageV2, cmd))
		fields := conf{}
		for _, key := range []string{"msgId", "queueOffset", "recallHandle"} {
			value, _ := cmd.GetExt(key)
			fields[key] = string(value)
		}
		responses[cmd.Opaque-1] = fields
	}
	return responses
}

func noProperties(int) string { return "" }

// bodies counts the messages of a topic's first queue by body.
func (r *replica) bodies(topic string) (map[string]int, error) {
	c, err := r.dial()
	if err != nil {
		return nil, err
	}
	defer c.Close()
	count := map[string]int{}
	_, err = c.ReadQueue(topic, 0, 0, func(v *message.View) error { count[string(v.Body)]++; return nil })
	return count, err
}

// expectNumbers waits until a topic has the numbers from 0 to n-1, and requires that it has nothing
// else.
func (r *replica) expectNumbers(t *testing.T, topic string, n int, once bool) {
	t.Helper()
	await(t, "the messages of "+topic, func() error {
		count, err := r.bodies(topic)
		return unless(len(count) >= n, "%v has %d of %d: %v", r, len(count), n, err)
	})
	time.Sleep(500 * time.Millisecond) // for those that must not come
	count, err := r.bodies(topic)
	must(t, err)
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
func (r *replica) awaitSome(t *testing.T, topic string, n int) {
	t.Helper()
	await(t, "the first messages of "+topic, func() error {
		a, err := call(r.addr(), int(wire.RequestGetMaxOffset), conf{"topic": topic, "queueId": "0"}, nil)
		end, _ := strconv.Atoi(a.ExtFields["offset"])
		return unless(end >= n, "%d of %d, %v", end, n, err)
	})
}

func promoteDelays(t *testing.T, master *replica, exact bool) func(*replica) {
	const n = 10_000
	master.createTopic("Delays", 1)
	master.sendNumbers(t, "Delays", n, 0, func(i int) string { return fmt.Sprintf("DELAY\x01%d\x02", 1+i%3) })
	master.awaitSome(t, "Delays", n/2)
	return func(r *replica) { r.expectNumbers(t, "Delays", n, exact) }
}

func promoteTimers(t *testing.T, master *replica, exact bool) func(*replica) {
	const n = 3000
	master.createTopic("Timers", 1)
	due := func(ms int) string { return fmt.Sprintf("TIMER_DELAY_MS\x01%d\x02", ms) }
	recalled, err := master.send("Timers", "UNIQ_KEY\x01recalled\x02"+due(7000), "recalled")
	must(t, err)
	handle, _ := recalled.GetExt("recallHandle")
	_, err = master.call(wire.RequestRecallMessage, wire.RecallMessageRequestHeader{Topic: "Timers", RecallHandle: string(handle)}, "")
	must(t, err)
	master.sendNumbers(t, "Timers", n, 0, func(i int) string { return due(1000 + i*7000/n) })
	master.awaitSome(t, "Timers", n/4)
	return func(r *replica) { r.expectNumbers(t, "Timers", n, exact) }
}

// Of 60 transactions, the first 20 are committed on the master, the next 20 after a check by the
// successor, and the others are rolled back on either.
func promoteTransactions(t *testing.T, master *replica, exact bool) func(*replica) {
	master.createTopic("Halves", 1)
	halves := master.sendNumbers(t, "Halves", 60, message.SysFlagTransactionPrepared,
		func(int) string { return "TRAN_MSG\x01true\x02PGROUP\x01Deciders\x02" })
	end := func(r *replica, i int, h wire.EndTransactionRequestHeader) error {
		h.ProducerGroup, h.MsgID, h.CommitOrRollback = "Deciders", fmt.Sprint("Halves", i), message.SysFlagTransactionCommit
		if i >= 40 {
			h.CommitOrRollback = message.SysFlagTransactionRollback
		}
		_, err := r.call(wire.RequestEndTransaction, h, "")
		return err
	}
	for i, half := range slices.Backward(halves) {
		if i < 20 || i >= 50 {
			var h wire.EndTransactionRequestHeader
			h.TranStateTableOffset, _ = strconv.ParseInt(half["queueOffset"], 10, 64)
			h.CommitLogOffset, _ = strconv.ParseInt(half["msgId"][16:], 16, 64)
			must(t, end(master, i, h))
		}
	}
	master.awaitSome(t, "Halves", 20)
	return func(r *replica) {
		c, err := r.dial()
		must(t, err)
		defer c.Close()
		_, err = callOK(c, wire.RequestHeartBeat, nil, `{"clientID":"c","producerDataSet":[{"groupName":"Deciders"}],"consumerDataSet":[]}`)
		must(t, err)
		for open := map[int]bool{}; len(open) < 30; {
			var h wire.CheckTransactionStateRequestHeader
			var v message.View
			cmd, err := c.Receive()
			must(t, err)
			must(t, wire.DecodeHeader(cmd, &h))
			must(t, message.ParseView(cmd.Body, &v))
			i, _ := strconv.Atoi(string(v.Body))
			if i < 20 {
				t.Errorf("the committed transaction %d was checked", i)
			} else if i < 50 {
				open[i] = true
			}
			_ = end(r, i, wire.EndTransactionRequestHeader{TranStateTableOffset: h.TranStateTableOffset, CommitLogOffset: h.CommitLogOffset,
				FromTransactionCheck: new(true)}) // a repeated check may be too late
		}
		r.expectNumbers(t, "Halves", 40, exact)
	}
}

// Of 30 messages, the master hands out 20. Ten are acknowledged to it, five to its successor, and
// five never.
func promotePops(t *testing.T, master *replica, exact bool) func(*replica) {
	master.createTopic("Pops", 1)
	must(t, CreateGroup(master.addr(), "Poppers"))
	master.sendNumbers(t, "Pops", 30, 0, noProperties)
	master.awaitSome(t, "Pops", 30)
	pop := func(r *replica, count int32, invisible time.Duration) (bodies []string, h wire.PopMessageResponseHeader) {
		cmd, err := r.call(wire.RequestPopMessage, wire.PopMessageRequestHeader{ConsumerGroup: "Poppers", Topic: "Pops", QueueID: -1,
			MaxMsgNums: count, InvisibleTime: invisible.Milliseconds(), BornTime: time.Now().UnixMilli(), ExpType: "TAG", Exp: "*"}, "")
		if err != nil {
			return nil, h
		}
		must(t, wire.DecodeHeader(cmd, &h))
		var v message.View
		for body := cmd.Body; len(body) > 0; body = body[v.Size:] {
			must(t, message.ParseView(body, &v))
			bodies = append(bodies, string(v.Body))
		}
		return bodies, h
	}
	first, h := pop(master, 20, 8*time.Second)
	if len(first) != 20 {
		t.Fatalf("popped %v", first)
	}
	ack := func(r *replica, from, to int64) {
		for i := from; i < to; i++ {
			_, err := r.call(wire.RequestAckMessage, wire.AckMessageRequestHeader{ConsumerGroup: "Poppers", Topic: "Pops", Offset: i,
				ExtraInfo: fmt.Sprintf("0 %d %d %d 0 broker-a 0 %d", h.PopTime, h.InvisibleTime, h.ReviveQID, i)}, "")
			must(t, err)
		}
	}
	ack(master, 0, 10)
	_, err := master.send("Probe", "", "") // POP does not wait for replicas, and this does
	must(t, err)
	return func(r *replica) {
		ack(r, 10, 15)
		exact = exact && time.Now().UnixMilli() < h.PopTime+h.InvisibleTime
		got := map[string]int{}
		await(t, "the unacknowledged messages", func() error {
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

func promoteNewTopic(t *testing.T, master *replica, _ bool) func(*replica) {
	master.createTopic("New", 1)
	master.sendNumbers(t, "New", 3, 0, noProperties)
	return func(r *replica) {
		r.expectNumbers(t, "New", 3, true)
		awaitRoute(t, address(r.ports.nameServer), "New", map[string]int32{"broker-a": 6})
	}
}

func promoteRecreatedTopic(t *testing.T, master *replica, _ bool) func(*replica) {
	for _, n := range []int{20, 5} {
		mustCall(t, master.addr(), wire.RequestDeleteTopicInBroker, conf{"topic": "Again"}, "")
		master.createTopic("Again", 1)
		master.sendNumbers(t, "Again", n, 0, noProperties)
	}
	return func(r *replica) {
		r.expectNumbers(t, "Again", 5, true)
		if offset := r.sendNumbers(t, "Again", 1, 0, noProperties)[0]["queueOffset"]; offset != "5" {
			t.Errorf("the next message has offset %s", offset)
		}
	}
}

func TestStateSurvivesAFailover(t *testing.T) {
	t.Parallel()
	peregrineOnly(t)
	g := newGroup(t, loopback, promotionSettings).start()
	for name, prepare := range map[string]promotion{"delays": promoteDelays, "timers": promoteTimers, "transactions": promoteTransactions,
		"pops": promotePops, "new topic": promoteNewTopic, "recreated topic": promoteRecreatedTopic,
		"offsets": func(_ *testing.T, master *replica, _ bool) func(*replica) {
			master.createTopic(trafficTopic, 1)
			master.sendNumbers(t, trafficTopic, 10, 0, noProperties)
			master.createMetadata("Early")
			for _, r := range g.others(master) {
				r.awaitMetadata("Early")
			}
			return func(r *replica) { r.awaitMetadata("Early") }
		},
	} {
		t.Log(name)
		master := g.awaitInSync()
		check := prepare(t, master, true)
		check(g.failOver(master))
		master.start()
	}
	// Each replica has been a slave for some of this, and must not take it up again as a master.
	for _, r := range g.replicas {
		await(t, "an election", func() error {
			if g.awaitInSync() != r {
				_ = g.elect(r)
			}
			_, err := r.send("Probe", "", "")
			return err
		})
		for topic, n := range map[string]int{"Delays": 10_000, "Timers": 3000, "Halves": 40} {
			r.expectNumbers(t, topic, n, true)
		}
	}
	g.awaitInSync()
	awaitEqualLogs(t, g.replicas...)
	for _, r := range g.replicas {
		r.stop()
		r.verifyStore()
	}
}

func testStateSurvivesTheLossOfAnApacheMaster(t *testing.T) {
	controller := address(freePort(t))
	ns := startNameServer(t, "enableControllerInNamesrv=true", "controllerDLegerGroup=g", "controllerDLegerPeers=n0-"+controller,
		"controllerDLegerSelfId=n0")
	g, master, slave := startPair(t, ns, controller, true, false, promotionSettings)
	slave.start()
	g.awaitInSync()
	var checks []func(*replica)
	for _, prepare := range []promotion{promoteDelays, promoteTimers, promotePops} {
		checks = append(checks, prepare(t, master, false))
	}
	g.failOver(master)
	for _, check := range slices.Backward(checks) {
		check(slave)
	}
}

func TestUsersSurviveAFailover(t *testing.T) {
	t.Parallel()
	peregrineOnly(t)
	ca := tlstest.NewAuthority(t)
	settings := merged(aclSettings, conf{"peregrine.haAllow": loopback, "peregrine.clusterSecret": clusterSecret,
		"innerClientAuthenticationCredentials": `{"accessKey":"root","secretKey":"root-secret"}`})
	for _, setting := range tlstest.MutualSettings(ca.Issue("broker")) {
		key, value, _ := strings.Cut(setting, "=")
		settings[key] = value
	}
	secured := tlstest.Client(t, ca.Issue("test"))
	as := func(r *replica, user string) *replica {
		return &replica{t: t, ports: r.ports, security: wireclient.Security{TLS: func() *tls.Config { return secured },
			Credentials: wire.Credentials{AccessKey: user, SecretKey: user + "-secret"}}}
	}
	g := newGroup(t, loopback, settings)
	for _, r := range g.replicas {
		r.security = as(r, "root").security
	}
	master := g.start().awaitInSync()
	master.createTopic("Open", 1)
	master.createTopic("Closed", 1)
	for _, user := range []string{"app", "revoked"} {
		_, err := master.call(wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: user}, `{"password":"`+user+`-secret"}`)
		must(t, err)
		_, err = master.call(wire.RequestAuthCreateACL, wire.ACLRequestHeader{Subject: "User:" + user},
			`{"policies":[{"entries":[{"resource":"Topic:Open","actions":["Pub"],"decision":"Allow"}]}]}`)
		must(t, err)
	}
	awaitSlaves := func(known bool) {
		for _, r := range g.others(master) {
			await(t, "the slaves' users", func() error {
				cmd, err := r.call(wire.RequestAuthListACL, nil, "")
				return unless(err == nil && strings.Contains(string(cmd.Body), "revoked") == known, "%+v, %v", cmd, err)
			})
		}
	}
	awaitSlaves(true)
	_, err := master.call(wire.RequestAuthDeleteUser, wire.UserRequestHeader{Username: "revoked"}, "")
	must(t, err)
	awaitSlaves(false)
	for range 2 {
		successor := g.failOver(master)
		for _, c := range []struct {
			user, topic string
			allowed     bool
		}{{"app", "Open", true}, {"app", "Closed", false}, {"revoked", "Open", false}} {
			if _, err := as(successor, c.user).send(c.topic, "", ""); (err == nil) != c.allowed {
				t.Errorf("%+v: %v", c, err)
			}
		}
		master.start()
		master = g.awaitInSync()
	}
}

// The client knows only one node, a slave. Its producer and its consumer follow the master.
func TestGoSDKFollowsAFailover(t *testing.T) {
	t.Parallel()
	peregrineOnly(t)
	sdk := goClient(need(t, "sdk", func() (string, error) { return bed.tools.goProgram("sdk/go", bed.dir) }))
	g := newGroup(t, loopback)
	for _, r := range g.replicas {
		r.conf["peregrine.grpcListen"] = address(r.ports.grpc)
	}
	master := g.start().awaitInSync()
	master.createTopic("failover", 2)
	slave := g.others(master)[1]
	awaitRoute(t, address(slave.ports.nameServer), "failover", map[string]int32{"broker-a": 6})
	r := sdk.start(t, &Peregrine{ports: slave.ports}, "", "endpoint="+address(slave.ports.grpc), "failover")
	defer r.logOnFailure()
	r.awaitReady("failover")
	g.failOver(master)
	began := time.Now()
	must(t, r.process.WriteLine("continue"))
	r.finish()
	t.Logf("the client needed %v", time.Since(began))
	events := r.Of("failover")
	reportProblems(t, checkCompleted(events))
	for _, sent := range named(events, "sent") {
		if !slices.ContainsFunc(named(events, "got"), func(got Event) bool { return got.ID == sent.ID }) {
			t.Errorf("%s was not delivered", sent.ID)
		}
	}
}
