//go:build integration && full

package clients

import (
	"bytes"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

// quickChecks leaves transactionCheckMax unset.
var quickChecks = interop.BrokerConfig{Name: "quick", Values: map[string]string{"transactionTimeOut": "100",
	"transactionCheckInterval": "100"}}

func TestMessagesComeAtTheirTimeWithTheirBytes(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	for _, c := range javaAndGoClients(t, "promises") {
		t.Run(c.Name, func(t *testing.T) {
			broker := interop.StartBroker(t, quickChecks, true)
			r := c.Start(t, broker, interop.NewRun(), "intact", "postponed", "late-commit")
			defer r.LogOnFailure()
			r.AwaitReady("intact")
			time.Sleep(3 * time.Second) // the broker trusts what it has written in the last two seconds
			replaceInLog(t, broker, "pay 101", "pay 901")
			interop.Must(t, r.Process.WriteLine("continue"))
			r.Finish()

			for _, scenario := range []string{"intact", "postponed", "late-commit"} {
				interop.ReportProblems(t, interop.CheckCompleted(r.Of(scenario)))
			}
			testutil.Equal(t, "the intact messages", sortedTags(r.Of("intact")), "m0 m2")
			testutil.Equal(t, "the committed messages", sortedTags(r.Of("late-commit")), "late")
			checkPostponed(t, r.Of("postponed"))
		})
	}
}

// replaceInLog changes the page cache under the running broker.
func replaceInLog(t *testing.T, broker interop.Broker, old, changed string) {
	f, err := os.OpenFile(filepath.Join(broker.StoreDir(), "commitlog", "00000000000000000000"), os.O_RDWR, 0)
	interop.Must(t, err)
	defer f.Close()
	start, err := io.ReadAll(io.LimitReader(f, 1<<20))
	interop.Must(t, err)
	_, err = f.WriteAt([]byte(changed), int64(bytes.Index(start, []byte(old))))
	interop.Must(t, err)
}

func sortedTags(events []interop.Event) string {
	var tags []string
	for _, e := range interop.OfKind(events, "got") {
		tags = append(tags, e.Tag)
	}
	slices.Sort(tags)
	return strings.Join(tags, " ")
}

// checkPostponed compares the time from the send to the delivery with the delay in each tag.
func checkPostponed(t *testing.T, events []interop.Event) {
	const tolerance = 1000 // the client takes the born time after it has computed a point in time
	for _, e := range interop.OfKind(events, "got") {
		want, err := strconv.ParseInt(e.Tag, 10, 64)
		interop.Must(t, err)
		if got := e.StoredMs - e.BornMs; got < want-tolerance || (want == 0 && got >= 2000) {
			t.Errorf("a message with a delay of %d ms was delivered after %d ms", want, got)
		}
	}
}

func TestJavaSDKCommitsAfterTheUsualChecks(t *testing.T) {
	interop.PeregrineOnly(t)
	t.Parallel()
	broker := interop.StartBroker(t, interop.BrokerConfig{Name: "quick", Values: map[string]string{"transactionTimeOut": "500",
		"transactionCheckInterval": "100"}}, true).(*interop.Peregrine)
	interop.PrepareSDKScenarios(t, broker.Addr(), []string{"transaction"})
	r := interop.JavaSDK(t).Start(t, broker, "", "endpoint="+broker.GRPCAddr(), "unknownChecks=17", "transaction")
	defer r.LogOnFailure()
	r.Finish()
	checkSDKScenario(t, "transaction", r.Of("transaction"))
}
