//go:build full

package clients

import (
	"cmp"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/interop"
	"peregrine/wire"
)

// call sends a request to the broker, which must succeed.
func (r *memberRun) call(code wire.RequestCode, header any, body string) *wire.Command {
	r.t.Helper()
	c, err := interop.DialRaw(r.broker.Addr())
	interop.Must(r.t, err)
	defer c.Close()
	response, err := interop.CallOK(c, code, header, body)
	interop.Must(r.t, err)
	return response
}

// addSlave starts a slave, to which the master refers the group G after each pull.
func (r *memberRun) addSlave() {
	conf := interop.Conf{"namesrvAddr": r.broker.NameServer()}
	maps.Copy(conf, r.broker.Options.Settings)
	maps.Copy(conf, interop.ClassicSlave)
	r.slave = interop.StartBroker(r.t, interop.BrokerConfig{Name: "slave", Values: conf}, true).(*interop.Peregrine)
	r.admin("health --wait 1m --min-in-sync 2")
	r.call(wire.RequestUpdateAndCreateSubscriptionGroup, nil, `{"groupName": "G", "brokerId": 1}`)
}

// awaitSlave sends messages until the slave, if there is one, has delivered a message to m.
func (r *memberRun) awaitSlave() {
	for round := 0; r.slave != nil; round++ {
		r.awaitAll("m", r.put("paid", fmt.Sprint("round", round, "-"), 1, 1))
		page, err := r.slave.Fetch("/metrics")
		interop.Must(r.t, err)
		if regexp.MustCompile(`(?m)^rocketmq_messages_out_total\{.* [1-9]`).MatchString(page) {
			return
		} else if round == 200 {
			r.t.Fatal("the slave has delivered nothing")
		}
	}
}

// illegalOffset is what the Java client logs for code 21, after which it drops the queue.
const illegalOffset = "pull request offset illegal"

// expectNotLogged fails if the log of the Java client has a text.
func (r *memberRun) expectNotLogged(text string) {
	files, _ := filepath.Glob(filepath.Join(filepath.Dir(r.process.LogFile), "logs", "*", "*.log"))
	var log string
	for _, file := range files {
		content, err := os.ReadFile(file)
		interop.Must(r.t, err)
		log += string(content)
	}
	testutil.Contains(r.t, "the client's log", log, "messageModel=")
	testutil.Equal(r.t, "the client's lines with "+text, strings.Count(log, text), 0)
}

func TestBroadcastingConsumerAtAnExpiredOffset(t *testing.T) {
	conf := interop.Conf{"mappedFileSizeCommitLog": "1048576", "maxMessageSize": "65536", "fileReservedTime": "0"}
	eachClient(t, conf, func(r *memberRun) {
		r.admin("topic create T --queues 1")
		r.put("a", "expired", 1, 1)
		r.admin("topic create filler --queues 1")
		interop.Await(r.t, "retention", func() error {
			r.admin("produce filler " + strings.Repeat("x", 60_000))
			r.call(wire.RequestDeleteExpiredCommitLog, nil, "")
			queue := &struct {
				Topic string `wire:"topic"`
				ID    int32  `wire:"queueId"`
			}{Topic: "T"}
			first, _ := r.call(wire.RequestGetMinOffset, queue, "").GetExt("offset")
			return interop.Unless(string(first) == "1", "the queue begins at %s", first)
		})
		r.admin("config set --yes fileReservedTime=72")
		left := r.put("a", "left", 3, 1)
		r.join("m", "*")
		r.awaitAll("m", left, r.put("a", "new", 1, 1))
		r.awaitSlave()
		r.expectNotLogged(illegalOffset)
	}, "broadcast-4.9.4", "broadcast-5.5.0", "broadcast-4.9.4-proxy", "broadcast-4.9.4-slave")
}

func TestOldBroadcastingConsumerBeyondTheEndOfItsQueue(t *testing.T) {
	eachClient(t, nil, func(r *memberRun) {
		r.admin("topic create T --queues 1")
		r.join("m", "*")
		r.awaitAll("m", r.put("a", "old", 10, 1))
		r.do("stop m")
		r.admin("topic delete T --yes")
		r.admin("topic create T --queues 1")
		fresh := r.put("a", "fresh", 3, 1)
		r.join("m", "*")
		r.awaitAll("m", fresh, r.put("a", "new", 1, 1))
		r.expectNotLogged(illegalOffset)
	}, "broadcast-4.9.4")
}

func TestShortHeartbeatsAfterARestart(t *testing.T) {
	eachClient(t, nil, func(r *memberRun) {
		r.admin("topic create T --queues 1")
		if r.kind == "shortpop" {
			r.call(wire.RequestSetMessageRequestMode, nil, `{"topic": "T", "consumerGroup": "G", "mode": "POP"}`)
		}
		r.join("m", "paid")
		r.awaitAll("m", r.put("paid", "before", 1, 1))
		r.awaitClientLog("send heart beat to broker")
		restarted := cmp.Or(r.slave, r.broker)
		interop.Must(r.t, restarted.Stop(syscall.SIGTERM))
		interop.Must(r.t, restarted.Start())
		if r.slave != nil {
			r.admin("health --wait 1m --min-in-sync 2")
		}
		r.put("void", "void", 5, 1)
		r.awaitAll("m", r.put("paid", "after", 5, 1))
		r.awaitAll("m", r.put("paid", "held", 1, 1))
		r.awaitSlave()
		r.expectNotLogged("the consumer's subscription not exist")
		if got := strings.Join(r.received("m"), " "); strings.Contains(got, "void") {
			r.t.Errorf("the member has received %s", got)
		}
	}, "short-5.5.0", "short-5.5.0-proxy", "short-5.5.0-slave", "shortpop-5.5.0")
}
