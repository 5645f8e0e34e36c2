//go:build integration

package clients

import (
	"fmt"
	"syscall"
	"testing"

	"peregrine/internal/testutil"
	"peregrine/interop"
)

// Transactions committed directly or after a check are delivered exactly once, and the others
// never.
func TestTransactions(t *testing.T) {
	t.Parallel()
	clients, configs := javaAndGoClients(t, "transactions"), interop.BrokerConfigs()
	for _, row := range testutil.Scale(configs[len(configs)-1:], configs) {
		for _, c := range clients {
			t.Run(row.Name+"/"+c.Name, func(t *testing.T) {
				t.Parallel()
				broker := interop.StartBroker(t, interop.QuickTransactions(row), true)
				const count = 999
				r := c.Start(t, broker, interop.NewRun(), fmt.Sprintf("transactions=%d", count), "transaction")
				r.Finish()
				interop.ReportProblems(t, interop.CheckCompleted(r.Of("transaction")))
				interop.ReportProblems(t, interop.CheckTransactions(r.Of("transaction"), count, "commit", "check"))
				interop.RecordOutcome("transaction", c.Name, !t.Failed())
				r.LogOnFailure()
			})
		}
	}
}

// Open transactions survive a kill and are resolved by a later producer of the group.
func TestTransactionsSurviveAKill(t *testing.T) {
	t.Parallel()
	c := interop.JavaClient("5.5.0", interop.Need(t, "transactions-kill", func() (string, error) {
		return interop.Tools.ClientClassPath("5.5.0")
	}))
	rows := interop.BrokerConfigs()
	broker := interop.StartBroker(t, interop.QuickTransactions(rows[len(rows)-1]), true)
	run := interop.NewRun()
	before := c.Start(t, broker, run, "undecided")
	before.Finish()
	if err := broker.Stop(syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	if err := broker.Start(); err != nil {
		t.Fatal(err)
	}
	after := c.Start(t, broker, run, "decided")
	after.Finish()
	events := append(before.Of("undecided"), after.Of("decided")...)
	interop.ReportProblems(t, interop.CheckCompleted(before.Of("undecided")))
	interop.ReportProblems(t, interop.CheckCompleted(after.Of("decided")))
	interop.ReportProblems(t, interop.CheckTransactions(events, 101, "check", "commit"))
	before.LogOnFailure()
	after.LogOnFailure()
}
