//go:build integration && full

package tools

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"peregrine/internal/diagnosis"
	"peregrine/interop"
	"peregrine/wire"
)

// stuckScene is a group of unmodified clients, and the topic of the same name. The listeners do
// what the body of a message says; see java/Stuck.java.
type stuckScene struct {
	group   string
	members string // KIND:FILTER of each; the group's name says whether Go or Java runs them
	topic   string // flags of topic create
	flags   string // of group create
	// steps are commands that run once the members are there. NAME stands for the group's name.
	steps []string
	cause diagnosis.Cause // "" for a healthy group
	text  string          // a pattern for the sentence
}

const (
	sendHang = "produce NAME hang -q 0"
	sendFail = "produce NAME fail -q 0 -c 20"
	sendSlow = "produce NAME slow --spread -c 3000"
	sendWell = "produce NAME ok --spread -c 100"
)

var stuckScenes = []stuckScene{
	{group: "absent", steps: []string{sendWell}, cause: diagnosis.NoMembers, text: "its lag there is 100"},
	{group: "divided", members: "push:paid push:refund", cause: diagnosis.DifferentSubscriptions,
		text: `\[divided:paid].*\[divided:refund]`},
	{group: "sdk-divided", members: "sdk:paid sdk:refund", cause: diagnosis.DifferentSubscriptions, text: `sdk-divided:paid`},
	{group: "hangs", members: "push:* push:*", steps: []string{sendHang, sendWell}, cause: diagnosis.HangingMessage,
		text: `member \S+@hangs\d+ .* queue 0, offset 0\) for .* 50 messages behind`},
	{group: "go-hangs", members: "push:* push:*", steps: []string{sendHang, sendWell}, cause: diagnosis.HangingMessage,
		text: `member \S+@go-hangs.* queue 0, offset 0\)`},
	{group: "sdk-hangs", members: "sdk:* sdk:*", steps: []string{sendHang, sendWell}, cause: diagnosis.HangingMessage,
		text: `member \S+@.* queue 0, offset 0\)`},
	// After a minute its invisible time ends, and the message hangs again in the retry topic.
	{group: "pop-hangs", members: "pop:*", steps: []string{sendHang, sendWell}, cause: diagnosis.HangingMessage,
		text: `\(topic (pop-hangs .* queue 0, offset 0\)|%RETRY%pop-hangs_pop-hangs )`},
	{group: "fifo", members: "orderly:*", steps: []string{sendFail}, cause: diagnosis.BlockedFIFO,
		text: "19 messages behind.*--queue 0 --to 1"},
	{group: "go-fifo", members: "orderly:*", steps: []string{sendFail}, cause: diagnosis.BlockedFIFO, text: "member .*--queue 0 --to 1"},
	{group: "sdk-fifo", members: "sdk:*", topic: "--type fifo", flags: "--orderly",
		steps: []string{"produce NAME fail --sharding-key k -c 5"}, cause: diagnosis.BlockedFIFO, text: "member .* offset 0"},
	{group: "lite", members: "lite:chat", topic: "--type lite", flags: "--orderly --attribute lite.bind.topic=lite",
		steps: []string{"produce NAME fail --lite-topic chat"}, cause: diagnosis.BlockedFIFO, text: "member .* lite topic chat, offset 0"},
	{group: "crowded", members: "push:* push:* push:*", cause: diagnosis.IdleMembers, text: "3 members share the 2 queues"},
	{group: "slow", members: "push:*", steps: []string{sendSlow}, cause: diagnosis.SlowConsumers, text: `will take \d+m\w* to catch up`},
	{group: "sdk-slow", members: "sdk:*", steps: []string{sendSlow}, cause: diagnosis.SlowConsumers, text: `will take \d+m\w* to catch up`},
	{group: "paused", members: "sdk:*", steps: []string{"group update NAME --paused"}, cause: diagnosis.Disabled, text: "--paused=false"},
	{group: "limited", members: "push:*", steps: []string{"quota set topic:NAME --consume-messages 2", "produce NAME ok --spread -c 3000"},
		cause: diagnosis.Throttled, text: "Topic:limited has consume_messages=2"},
	{group: "fails", members: "push:*", steps: []string{sendFail}, cause: diagnosis.PilingRetries, text: "20 messages failed"},
	{group: "sdk-fails", members: "sdk:*", steps: []string{sendFail}, cause: diagnosis.PilingRetries, text: "20 messages failed"},

	{group: "well", members: "push:* push:*", steps: []string{"produce NAME ok --spread -c 5000"}},
	{group: "go-well", members: "push:*", steps: []string{"produce NAME ok --spread -c 5000"}},
	{group: "sdk-well", members: "sdk:* sdk:* sdk:*", steps: []string{"produce NAME ok --spread -c 2000"}},
	// This client commits nothing for the messages that its filter skips.
	{group: "picky", members: "poll:wanted", steps: []string{sendWell}},
}

// startScenes creates the topics and groups, starts the members, and runs the steps.
func startScenes(c interop.CommandLine, broker interop.Broker, endpoint string, scenes []stuckScene) {
	var inJava, inGo []string
	for _, s := range scenes {
		c.OK("topic create " + s.group + " -q 2 " + s.topic)
		c.Becomes("topic describe "+s.group, "messages", "0")
		c.OK("group create " + s.group + " --topic " + s.group + " " + s.flags)
		for member := range strings.FieldsSeq(s.members) {
			consumer := strings.Replace(member, ":", ":"+s.group+":", 1)
			if strings.HasPrefix(s.group, "go-") {
				inGo = append(inGo, consumer)
			} else {
				inJava = append(inJava, consumer)
			}
		}
		if strings.HasPrefix(s.members, "pop:") {
			mode := fmt.Sprintf(`{"topic":%q,"consumerGroup":%q,"mode":"POP"}`, s.group, s.group)
			c.Request(c.Connect(), wire.RequestSetMessageRequestMode, nil, []byte(mode))
		}
	}
	remoting := interop.Need(c.T, "stuck", func() (string, error) { return interop.Tools.ClientClassPath(interop.ApacheVersion) })
	sdk := interop.Need(c.T, "stuck", func() (string, error) { return interop.Tools.SDKJars("5.2.2") })
	java := interop.Client{Name: "java", Command: func(dir string, arguments ...string) (string, []string) {
		line := append(interop.ShortLivedJVM("512m"), "-Duser.home="+dir, "-cp", sdk+":"+remoting)
		line = append(line, filepath.Join(interop.Tools.Root, "java", "Stuck.java"))
		return "java", append(line, arguments...)
	}}
	golang := interop.GoClient(interop.Need(c.T, "stuck", func() (string, error) { return interop.Tools.GoClient(interop.SuiteDir) }))
	for _, r := range []*interop.ClientProcess{
		java.Start(c.T, broker, interop.NewRun(), "namesrv="+c.Namesrv, "endpoint="+endpoint, "consumers="+strings.Join(inJava, ",")),
		golang.Start(c.T, broker, interop.NewRun(), "namesrv="+c.Namesrv, "consumers="+strings.Join(inGo, ","), "stuck"),
	} {
		c.Cleanup(r.LogOnFailure)
		r.AwaitReady("stuck")
	}
	// A client may need its next heartbeat or rebalance to begin, which outlasts a short window.
	for _, s := range scenes {
		if s.cause == "" && len(s.steps) > 0 && s.members != "" {
			c.OK("produce " + s.group + " ok -t wanted --spread -c 2")
			interop.Await(c.T, "the start of "+s.group, func() error { return interop.Unless(why(c, s.group).Lag == 0, "it has a lag") })
		}
	}
	for _, s := range scenes {
		for _, step := range s.steps {
			c.OK(strings.ReplaceAll(step, "NAME", s.group))
		}
	}
}

func why(c interop.CommandLine, group string) (report diagnosis.Report) {
	c.Helper()
	interop.Must(c.T, json.Unmarshal([]byte(c.OK("group why --json "+group)), &report))
	return report
}

// awaitScenes returns the finding of each stuck group. Meanwhile no healthy one may have any.
func awaitScenes(c interop.CommandLine) map[string]diagnosis.Finding {
	found := map[string]diagnosis.Finding{}
	err := interop.Retry(2*time.Minute, func() error {
		var missing []string
		for _, s := range stuckScenes {
			if _, isFound := found[s.group]; isFound {
				continue
			}
			report := why(c, s.group)
			switch list := report.Findings; {
			case s.cause == "" && len(list) > 0:
				c.Errorf("a false alarm for %s: %+v", s.group, list)
			case s.cause == "":
			case len(list) == 1 && list[0].Cause == s.cause && regexp.MustCompile(s.text).MatchString(list[0].Text):
				found[s.group] = list[0]
				c.Logf("%s: %s", s.group, list[0].Text)
			default:
				missing = append(missing, fmt.Sprintf("want %s with %q: %+v", s.cause, s.text, report))
			}
		}
		return interop.Unless(len(missing) == 0, "%s", strings.Join(missing, "\n"))
	})
	if err != nil {
		c.Error(err)
	}
	return found
}

// The scenes stay as they are until the subtest "repairs", so other views can be checked before it.
func TestStuckGroupsAreDiagnosed(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	// Remoting clients commit only every 5 s.
	values := map[string]string{"peregrine.diagnosisWindowMs": "20000"}
	broker := interop.StartBroker(t, interop.BrokerConfig{Values: values}, true).(*interop.Peregrine)
	c := interop.CommandLine{T: t, Namesrv: broker.NameServer(), Addr: broker.Addr()}
	startScenes(c, broker, broker.GRPCAddr(), stuckScenes)
	found := awaitScenes(c)

	t.Run("metrics", func(t *testing.T) {
		page, err := broker.Fetch("/metrics")
		interop.Must(t, err)
		for group, f := range found {
			if series := fmt.Sprintf("peregrine_group_problem{cause=%q,group=%q} 1\n", f.Cause, group); !strings.Contains(page, series) {
				t.Errorf("no %s", series)
			}
		}
	})
	t.Run("health", func(t *testing.T) {
		c := interop.CommandLine{T: t, Namesrv: c.Namesrv, Flags: "--max-disk 100"}
		c.Is("health", "check,ok", "namesrv,true broker,true replica,true grpc,true warning,true warning,true")
		c.OK("health --group well --group crowded")
		c.OK("health --group absent --max-lag 100")
		c.Fails("health --group absent", "has no members")
		c.Fails("health --group divided --max-lag 1000", "subscribe differently")
		c.Fails("health --max-lag 1", "name it with --group")
	})
	t.Run("console", func(t *testing.T) { lookAtScenes(t, broker, found) })
	t.Run("repairs", func(t *testing.T) {
		c := interop.CommandLine{T: t, Namesrv: c.Namesrv}
		repairScenes(c, found)
		lookAtExpiry(t, broker, "absent")
	})
}

// repairScenes runs the commands that the sentences name.
func repairScenes(c interop.CommandLine, found map[string]diagnosis.Finding) {
	remedy := func(group, command string) string {
		c.Helper()
		quoted := regexp.MustCompile(`"peregrine (` + command + `[^"]*)"`).FindStringSubmatch(found[group].Text)
		if quoted == nil {
			c.Fatalf("no %q in %q", command, found[group].Text)
		}
		return strings.ReplaceAll(quoted[1], "'", "")
	}
	c.Log("\n" + c.OK("group why hangs") + c.OK("group why divided") + c.OK("group why well"))
	for _, group := range []string{"hangs", "sdk-hangs"} {
		const idleThread = "Reference Handler"
		command := remedy(group, "group stack")
		if stack := c.OK(command); !strings.Contains(stack, "Stuck.work") || strings.Contains(stack, idleThread) {
			c.Errorf("expected only the listeners of the member of %s:\n%s", group, stack)
		}
		if stack := c.OK(command); strings.Contains(stack, "ConsumeMessageThread_slow_") {
			c.Errorf("expected no listener of the group slow in the stack of %s:\n%s", group, stack)
		}
		if stack := c.OK(command + " --all"); !strings.Contains(stack, idleThread) {
			c.Errorf("expected all threads of the member of %s:\n%s", group, stack)
		}
		c.Is("message id "+group+" "+found[group].Message.ID, "body", "hang")
	}

	c.OK(remedy("paused", "group update"))
	c.OK(strings.Replace(remedy("limited", "quota set"), "RATE", "100000", 1))
	c.OK(strings.Replace(remedy("fifo", "group seek"), "--to 1", "--to 20 --yes", 1))
	for _, group := range []string{"paused", "limited", "fifo"} {
		c.Becomes("group why "+group, "findings,lag", "[],0")
	}

	c.OK("config set fileReservedTime=0 cleanFileForciblyEnable=true --yes")
	interop.Await(c.T, "the expiry", func() error {
		list := why(c, "absent").Findings
		return interop.Unless(slices.ContainsFunc(list, func(f diagnosis.Finding) bool {
			return f.Cause == diagnosis.Expiring
		}), "%+v", list)
	})
}

// The group's listener is called twice, and the history says so.
func TestHistoryCountsTheAttemptsOfAGRPCGroup(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	broker := interop.StartBroker(t, interop.BrokerConfig{}, true).(*interop.Peregrine)
	c := interop.CommandLine{T: t, Namesrv: broker.NameServer(), Addr: broker.Addr()}
	startScenes(c, broker, broker.GRPCAddr(), []stuckScene{{group: "twice", members: "sdk:*", flags: "--retries 1"},
		{group: "go-divided", members: "push:a push:b"}})
	id := c.Fields(c.OK("produce twice fail --json"), "id")
	c.Becomes("group why twice", "deadLetters", "1")
	c.Becomes("message history twice "+id, "event,detail",
		"passed,the group's offset is 1 retry,after 1 attempt dead letter,after 2 attempts")
	c.OK("dlq skip twice --yes")
	c.Is("group why twice", "deadLetters", "0")

	// Whichever filter is in effect, it skips this message.
	id = c.Fields(c.OK("produce go-divided ok -t c --json"), "id")
	interop.Await(t, "the skip", func() error {
		out, _, _ := c.Try("message history go-divided " + id)
		return interop.Unless(strings.Contains(out, "may still be on its way"), "%s", out)
	})
}

// lagSeries returns the lag of the group billing on a page of metrics, by its labels.
func lagSeries(t *testing.T, r *interop.Replica) map[string]int {
	page, err := (&interop.Peregrine{ReadyLine: "http on " + r.Conf["peregrine.http"]}).Fetch("/metrics")
	interop.Must(t, err)
	series := map[string]int{}
	pattern := regexp.MustCompile(`(?m)^rocketmq_consumer_lag_messages\{(.*consumer_group="billing".*)\} (\d+)$`)
	for _, m := range pattern.FindAllStringSubmatch(page, -1) {
		series[fmt.Sprintf("%s,instance=%q", m[1], r.Addr())], _ = strconv.Atoi(m[2])
	}
	return series
}

// Healthy groups get no finding from a failover, and the lag is counted once before and after it.
func TestFailoverGivesNoFalseAlarmAndOneLag(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	g := interop.NewGroup(t, interop.Loopback)
	for _, r := range g.Replicas {
		r.Start(interop.Conf{"peregrine.http": interop.Address(interop.FreeBrokerPort(t)),
			"peregrine.grpcListen": interop.Address(r.Ports.GRPC)})
	}
	master := g.AwaitInSync()
	survivor := g.Others(master)[0]
	c := interop.CommandLine{T: t, Namesrv: interop.Address(survivor.Ports.NameServer), Addr: master.Addr()}
	healthy := []stuckScene{{group: "well", members: "push:* push:*"}, {group: "in-order", members: "orderly:*"},
		{group: "sdk-well", members: "sdk:* sdk:*"}, {group: "go-well", members: "push:*"}}
	billing := stuckScene{group: "billing", steps: []string{sendWell}}
	startScenes(c, &interop.Peregrine{}, interop.Address(survivor.Ports.GRPC), append(healthy, billing))
	scrape := func(nodes []*interop.Replica) (all map[string]int) {
		interop.Await(t, "a lag of 100", func() error {
			all = map[string]int{}
			sum := 0
			for _, r := range nodes {
				for labels, lag := range lagSeries(t, r) {
					all[labels] = lag
					sum += lag
				}
			}
			return interop.Unless(sum == 100, "%v", all)
		})
		return all
	}
	for _, r := range g.Replicas {
		r.AwaitOffset("billing", "billing", 0)
	}
	before := scrape(g.Replicas)

	// Bursts go on until the new master has named the one cause that there is.
	master.Kill()
	interop.Await(t, "the end of the new master's first window", func() error {
		for _, s := range healthy {
			c.Try("produce " + s.group + " ok --spread -c 50") // fails during the election
			out, _, code := c.Try("group why --json " + s.group)
			if code == 0 && c.Fields(out, "findings") != "[]" {
				t.Fatalf("a false alarm: %s", out)
			}
		}
		out, _, _ := c.Try("group why billing")
		return interop.Unless(strings.Contains(out, "[no_members]"), "%s", out)
	})
	for _, s := range healthy {
		c.Becomes("group why "+s.group, "findings,lag,settling", "[],0,false")
	}
	checkAutoscalerQuery(t, before, scrape(g.Others(master)))
}

// checkAutoscalerQuery has promtool evaluate the documented query over a failover, with the series
// of the old and the new master. Two scrapes between them find neither.
func checkAutoscalerQuery(t *testing.T, before, after map[string]int) {
	page, err := os.ReadFile(interop.InRepository("docs", "reference", "consumer-groups.md"))
	interop.Must(t, err)
	query := regexp.MustCompile(`query: (.*)`).FindSubmatch(page)[1]
	text := "tests:\n- interval: 15s\n  input_series:\n"
	for labels, lag := range before {
		text += fmt.Sprintf("  - {series: 'rocketmq_consumer_lag_messages{%s}', values: %dx4 stale}\n", labels, lag)
	}
	for labels, lag := range after {
		text += fmt.Sprintf("  - {series: 'rocketmq_consumer_lag_messages{%s}', values: _x7 %dx10}\n", labels, lag)
	}
	text += "  promql_expr_test:\n"
	for at := 0; at < 240; at += 15 {
		text += fmt.Sprintf("  - {expr: '%s', eval_time: %ds, exp_samples: [{labels: '{}', value: 100}]}\n", query, at)
	}
	dir := t.TempDir()
	interop.Must(t, os.WriteFile(filepath.Join(dir, "test.yml"), []byte(text), 0o644))
	if out, err := interop.Command(dir, "promtool", "test", "rules", "test.yml").CombinedOutput(); err != nil {
		t.Errorf("promtool: %v\n%s\n%s", err, out, text)
	}
}

// The Remoting clients stop pulling a queue once they hold 1,000 of its messages, so they must
// learn of the move in another way.
func TestUnblockLetsRealClientsGoOn(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	values := map[string]string{"peregrine.diagnosisWindowMs": "12000"}
	broker := interop.StartBroker(t, interop.BrokerConfig{Values: values}, true).(*interop.Peregrine)
	c := interop.CommandLine{T: t, Namesrv: broker.NameServer(), Addr: broker.Addr()}
	short := []string{"produce NAME ok fail ok fail ok -q 0"}
	long := []string{"produce NAME fail -q 0", "produce NAME ok -q 0 -c 1500"}
	scenes := []stuckScene{
		{group: "fifo", members: "orderly:*", steps: short},
		{group: "fifo-full", members: "orderly:*", steps: long},
		{group: "go-fifo", members: "orderly:*", steps: short},
		{group: "go-fifo-full", members: "orderly:*", steps: long},
		{group: "sdk-fifo", members: "sdk:*", topic: "--type fifo", flags: "--orderly",
			steps: []string{"produce NAME fail ok fail ok --sharding-key k"}},
	}
	for i := range scenes {
		scenes[i].cause = diagnosis.BlockedFIFO
	}
	startScenes(c, broker, broker.GRPCAddr(), scenes)
	for _, s := range scenes {
		t.Run(s.group, func(t *testing.T) {
			c := interop.CommandLine{T: t, Namesrv: c.Namesrv}
			interop.Must(t, interop.Retry(time.Minute, func() error {
				out, errs, _ := c.Try("group unblock --dry-run " + s.group)
				return interop.Unless(strings.Contains(out, "blocks"), "%s", errs)
			}))
			c.OK("group unblock --follow --yes " + s.group)
			c.Is("dlq list "+s.group, "body", strings.TrimSpace(strings.Repeat("fail ", strings.Count(s.steps[0], "fail"))))
			c.Becomes("group why "+s.group, "lag", "0")
		})
	}
}
