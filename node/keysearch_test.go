package node

import (
	"fmt"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"peregrine/internal/message"
	"peregrine/internal/testutil"
	"peregrine/wire/client"
)

// sendKeyedBatch sends one batch with the key k, whose bodies are the numbers from first on.
func (s *testServer) sendKeyedBatch(topic string, first, count int) {
	h := sendHeaderOf(topic, 0)
	h.Batch = true
	var body []byte
	for n := range count {
		body = message.AppendBatchElement(body, 0, []byte(strconv.Itoa(first+n)), message.AppendProperty(nil, message.PropertyKeys, "k"))
	}
	s.do(s.conn, client.Send(h, body))
}

func numbersBetween(first, end int) (numbers []int) {
	for n := first; n < end; n++ {
		numbers = append(numbers, n)
	}
	return numbers
}

// printedNumbers returns the numbers with which the bodies of a command's messages begin.
func (s *testServer) printedNumbers(line string) (numbers []int) {
	for body := range strings.Lines(s.run(line + " --template {{.body}}")) {
		n, err := strconv.Atoi(strings.TrimRight(body, "x\n"))
		s.check(err)
		numbers = append(numbers, n)
	}
	return numbers
}

// awaitIndexed returns once a broker's key index has all that was sent to the topic T.
func (s *testServer) awaitIndexed(broker *testServer) {
	key := fmt.Sprint("last", time.Now().UnixNano())
	broker.send("T", 0, "last", "KEYS", key)
	s.awaitCommand("message key T " + key)
}

// nextMoment returns a time that lies between all earlier and all later messages.
func nextMoment() string {
	time.Sleep(2 * time.Millisecond)
	defer time.Sleep(2 * time.Millisecond)
	return time.Now().UTC().Format(time.RFC3339Nano)
}

// The first batch is larger than a page and than an index file, and has a single store time.
func TestASearchByKeyReturnsAllItsMessages(t *testing.T) {
	t.Parallel()
	a := startServer(t, "maxIndexNum=3000", "maxMsgsNumBatch=8")
	b := a.startBeside("brokerName=broker-b")
	a.sendKeyedBatch("T", 0, 5000)
	from := nextMoment()
	b.sendKeyedBatch("T", 5000, 130)
	nextMoment()
	a.sendKeyedBatch("T", 5130, 70)
	to := nextMoment()
	b.sendKeyedBatch("T", 5200, 64)
	a.awaitCommand("topic describe T", "broker-a", "broker-b")
	a.awaitIndexed(a)
	a.awaitIndexed(b)

	for _, c := range []struct {
		from, to   string
		first, end int
	}{{"", "", 0, 5264}, {from, to, 5000, 5200}, {to, "", 5200, 5264}} {
		want := numbersBetween(c.first, c.end)
		if got := a.printedNumbers("message key T k --from=" + c.from + " --to=" + c.to); !slices.Equal(got, want) {
			t.Errorf("%+v: the command prints %d messages, or not the oldest first", c, len(got))
		}
		query := url.Values{"topic": {"T"}, "key": {"k"}, "since": {c.from}, "until": {c.to}}
		if got := a.pageThrough(query.Encode(), false); !slices.Equal(got, want) {
			t.Errorf("%+v: the console shows %d messages", c, len(got))
		}
	}
	testutil.Equal(t, "the first message in the console", a.search("topic=T&key=k").Items[0].Text, "5263")

	for flags, want := range map[string]string{"--to 2027-02-31": `invalid time "2027-02-31"`, "--from 17": `invalid time "17"`,
		"--from 1h --to 2h": "ends before it begins", "--to 1h": "no message with the key"} {
		_, err := a.command("message key T k " + flags)
		testutil.Contains(t, flags, fmt.Sprint(err), want)
	}
	testutil.Contains(t, "a bad bound", a.api("messages?topic=T&key=k&before=broker-a%3Dx", "text"), "400 the parameters before")
}

// Only four of the messages fit into a response.
func TestASearchByKeyReturnsLargeMessages(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	for n := range 9 {
		s.send("T", 0, fmt.Sprint(n, strings.Repeat("x", 7<<19)), "KEYS", "k")
	}
	s.awaitIndexed(s)
	testutil.Equal(t, "the command's offsets", s.run("message key T k --template {{.offset}}"), "0\n1\n2\n3\n4\n5\n6\n7\n8\n")
	testutil.Equal(t, "the messages in the console", len(s.pageThrough("topic=T&key=k", false)), 9)
}

func TestTheHistoryOfTheCommandHasAllGroups(t *testing.T) {
	t.Parallel()
	s := startServer(t)
	id := s.send("T", 0, "m")
	for n := range 120 {
		s.createGroup(fmt.Sprint("g", n))
		s.commit(fmt.Sprint("g", n), "T", 0, 1)
	}
	s.awaitCommand("message history T "+id, "g99 ")
	testutil.Equal(t, "the groups that have passed the message", strings.Count(s.run("message history T "+id), "passed"), 120)
	testutil.Contains(t, "an unknown id", s.api("messages?topic=T&id=GONE", "text"), "404 topic T has no message with the id")
}
