package processor

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"peregrine/broker/stats"
	"peregrine/broker/tables/topics"
	"peregrine/internal/account"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/internal/testutil"
	"peregrine/wire"
)

func TestRejectedRequestsLeaveNoState(t *testing.T) {
	b := newFixture(t)
	b.deps.Offsets.Commit(account.None, []byte("src"), []byte("BenchmarkTest"), 0, 1)
	state := func() string {
		_, _, connections := b.deps.Clients.Counts()
		return fmt.Sprint(b.deps.Topics.Version(), b.deps.Groups.DataVersion(), len(b.deps.Offsets.Body()), connections)
	}
	before, long := state(), strings.Repeat("0", 70_000)
	for i, r := range []wire.Reply{
		b.call(314, "", "srcGroup", "src", "destGroup", long[:2000], "offline", "true"),
		b.call(314, "", "srcGroup", "src", "destGroup", "$ref", "offline", "true"),
		b.call(353, "", "group", "g", "topic", long[:2000], "readable", "false"),
		b.call(353, "", "group", "@type", "topic", "T", "readable", "false"),
		b.call(18, `{"topicConfigList":[{"topicName":"T","topicFilterType":"x"}]}`),
		b.call(18, `{"topicConfigList":[{"topicName":"T","attributes":{"+reserve.time":"`+long+`"}}]}`),
		b.call(200, `{"groupName":"g","subscriptionDataSet":[{"topic":"`+long+`"}]}`),
		b.call(200, `{"groupName":"g","groupRetryPolicy":{"customizedRetryPolicy":[[[]]]}}`),
		b.call(34, `{"consumerDataSet":[{"groupName":"g"}],"producerDataSet":[{"groupName":"`+long+`"}]}`),
		b.call(34, `{"consumerDataSet":[{"groupName":"g","subscriptionDataSet":[{"topic":"T","subString":"`+long+`"}]}]}`),
		b.call(36, "", "offset", "5", "group", "g", "delayLevel", "0"),
		b.call(200079, "", "group", "g"),
	} {
		if r.Code == 0 || r.Remark == "" {
			t.Errorf("request %d: code %d, remark %q", i, r.Code, r.Remark)
		}
	}
	if after := state(); after != before {
		t.Errorf("state changed from %s to %s", before, after)
	}
}

func TestHeartbeatChangesTheTopicTableOnce(t *testing.T) {
	b := newFixture(t)
	var data wire.HeartbeatData
	for i := range 400 {
		data.ConsumerDataSet = append(data.ConsumerDataSet, wire.ConsumerData{GroupName: fmt.Sprint("g", i%200)})
	}
	version, count := b.deps.Topics.Version(), b.deps.Topics.Count()
	b.expect("heartbeat", b.call(34, string(wire.EncodeBody(data))), 0, "", "")
	if changes, added := b.deps.Topics.Version()-version, b.deps.Topics.Count()-count; changes != 1 || added != 200 {
		t.Errorf("%d topics in %d changes", added, changes)
	}
}

func TestRepeatedTopicIsCountedOnce(t *testing.T) {
	b := newFixture(t)
	b.deps.Stats.Add(stats.GroupGetNums, []byte("BenchmarkTest@g"), 100)
	b.deps.Stats.Sample(b.now() + stats.MinuteEvery)
	body := func(n int) string {
		return string(b.call(208, "", "consumerGroup", "g", "topicList", strings.Repeat("BenchmarkTest;", n)).Body)
	}
	if once := body(1); once == "" || body(1000) != once {
		t.Error("the responses differ")
	}
}

func TestDeletionKeepsRetryTopicsOfOtherGroups(t *testing.T) {
	for _, enabled := range []bool{true, false} {
		b := newFixture(t, fmt.Sprint("clearRetryTopicWhenDeleteTopic=", enabled))
		b.deps.Topics.Ensure(account.None, []topics.Required{{Name: "orders"}, {Name: "%RETRY%billing_orders"},
			{Name: "%RETRY%pop_orders"}})
		b.deps.Groups.LookupOrCreate(account.None, "billing_orders")
		b.deps.Offsets.Commit(account.None, []byte("billing"), []byte("orders"), 0, 0)
		b.deps.Offsets.Commit(account.None, []byte("pop"), []byte("orders"), 0, 0)
		b.expect("delete", b.call(215, "", "topic", "orders"), 0, "", "")
		if b.deps.Topics.Find("%RETRY%billing_orders") == nil || (b.deps.Topics.Find("%RETRY%pop_orders") == nil) != enabled {
			t.Errorf("enabled %v: %v remain", enabled, b.deps.Topics.GroupsNamed())
		}
	}
}

func TestDeletionFindsEveryPopRetryTopic(t *testing.T) {
	b := newFixture(t)
	const topic = "eu_orders"
	b.deps.Topics.Ensure(account.None, []topics.Required{{Name: topic}, {Name: "%RETRY%idle_eu_orders"}, {Name: "%RETRY%idle_us_orders"}})
	_, rejection := b.deps.Topics.CreatePopRetryTopic(account.None, "%RETRY%idle+eu_orders", 1)
	testutil.Must(t, rejection.OrNil())
	b.deps.Groups.LookupOrCreate(account.None, "idle")

	// These retry topics are no longer in the table, as after an interrupted deletion.
	for _, group := range []string{"committed", "stored", "never_retried"} {
		b.deps.Offsets.Commit(account.None, []byte(group), []byte(topic), 0, 0)
	}
	b.deps.Offsets.Set("committed", "%RETRY%committed_eu_orders", 0, 0)
	b.deps.Store.Queue("%RETRY%stored_eu_orders", 0)

	testutil.Equal(t, "retry topics", b.deps.Deletions.PopRetryTopics(topic),
		[]string{"%RETRY%committed_eu_orders", "%RETRY%idle+eu_orders", "%RETRY%idle_eu_orders", "%RETRY%stored_eu_orders"})
	b.expect("delete", b.call(215, "", "topic", topic), 0, "", "")
	testutil.Equal(t, "retry topics that remain", b.deps.Topics.PopRetryCandidates(topic), []string{"%RETRY%idle_us_orders"})
}

func TestRetriesGoToReadableQueues(t *testing.T) {
	b := newFixture(t)
	position := b.stored("T", 0, "")
	for i := range 30 {
		b.expect("send back", b.call(36, "", "offset", position, "group", "G", "delayLevel", "0"), 0, "", "")
		text, _ := message.GetProperty(b.sent[i].Properties, message.PropertyRealQueueID)
		if id, _ := message.ParseInt32(text); id >= b.deps.Topics.Find("%RETRY%G").Config().ReadQueueNums {
			t.Fatalf("queue %d is not readable", id)
		}
		b.expect("update", b.call(200, `{"groupName":"G","retryQueueNums":4}`), 0, "", "")
	}
}

func TestRuntimeInfoHasTheExportersKeys(t *testing.T) {
	var info wire.KVTable
	testutil.Must(t, wire.DecodeBody(newFixture(t).call(28, "").Body, &info))
	for key, pattern := range map[string]string{
		"brokerVersion": "513", "sendThreadPoolQueueCapacity": `\d+`, "pullThreadPoolQueueCapacity": `\d+`,
		"queryThreadPoolQueueCapacity": `\d+`, "putMessageEntireTimeMax": `\d+`, "getMessageEntireTimeMax": `\d+`,
		"putMessageDistributeTime": `(\[\S+\]:\d+ ){12}\[10s~\]:\d+`,
	} {
		if !regexp.MustCompile("^" + pattern + "$").MatchString(info.Table[key]) {
			t.Errorf("%s is %q", key, info.Table[key])
		}
	}
}

func TestPutTimes(t *testing.T) {
	var times stagetime.Times
	times.Buckets[0], times.Buckets[11], times.Buckets[15] = 1<<31+5, 2, 1
	if text, longest := putTimes(times); !strings.HasPrefix(text, "[<=0ms]:5 [0~10ms]:2 [10~50ms]:1 [") || longest != "16" {
		t.Errorf("%s, longest %s", text, longest)
	}
}
