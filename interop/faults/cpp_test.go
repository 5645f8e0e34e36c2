package faults

import (
	"fmt"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

// cppLines puts a time before each line. The arguments alternate between seconds and text.
func cppLines(parts ...any) string {
	var text strings.Builder
	for i := 0; i < len(parts); i += 2 {
		fmt.Fprintf(&text, "[%s](info):%s\n", second(int64(parts[i].(int))).UTC().Format("2006-Jan-02 15:04:05.000000"), parts[i+1])
	}
	return text.String()
}

func topicT(string) string { return "T" }

func TestCppIsExcusedOnlyForTheGapThatItsLogExplains(t *testing.T) {
	const unanswered, refused = "msg: response is null,error:-1[readOffset:254]", "msg: no master,error:14[readOffset:254]"
	startAt := func(topic string, queue, offset int) string {
		return fmt.Sprintf("maxOffset of mq:MessageQueue [topic=%s, brokerName=x, queueId=%d] is:%d", topic, queue, offset)
	}
	// The group has skipped c, which has offset 1 in queue 0.
	deliveries := eventsOf("got", "a@1 b@2 d@13")
	for name, c := range map[string]struct {
		log, skipped string
	}{
		"the bug":           {cppLines(1, unanswered, 2, startAt("T", 0, 2)), ""},
		"an error response": {cppLines(1, unanswered, 1, refused, 2, startAt("T", 0, 2)), "c"},
		"an old failure":    {cppLines(1, unanswered, 30, startAt("T", 0, 2)), "c"},
		"another topic":     {cppLines(1, unanswered, 2, startAt("U", 0, 2)), "c"},
		"another queue":     {cppLines(1, unanswered, 2, startAt("T", 1, 2)), "c"},
		"another offset":    {cppLines(1, unanswered, 2, startAt("T", 0, 1)), "c"},
	} {
		log := parseCppLog(c.log, topicT)
		skipped := func() string {
			return log.excuse("T", sends, deliveries).judge(deliveries, second(1), second(1)).skipped
		}
		testutil.Equal(t, name+": what the first group has skipped", skipped(), c.skipped)
		testutil.Equal(t, name+": what a second group has skipped", skipped(), "c")
	}
}

func TestOnlyTheGroupOfAHangingCppMemberIsExcused(t *testing.T) {
	log := parseCppLog(cppLines(1, "MQClient start,groupname:stuck,clientID:one,instanceName:1",
		1, "MQClient start,groupname:running,clientID:two,instanceName:2",
		90, "Client factory:two finish dorebalance[doRebalance:853]",
		95, "pullRequest with mq :MessageQueue [topic=T, brokerName=x, queueId=0] has unfinished pullMsgEvent"), topicT)
	testutil.Equal(t, "hanging groups", fmt.Sprint(log.hanging), "map[stuck:true]")
}
