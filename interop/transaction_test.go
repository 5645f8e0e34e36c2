//go:build integration

package interop

import (
	"fmt"
	"maps"
	"syscall"
	"testing"

	"peregrine/internal/testutil"
)

// quickTransactions shortens the transaction timers. The short op interval keeps Apache from
// checking transactions that have already ended.
func quickTransactions(s settings) settings {
	values := map[string]string{"transactionTimeOut": "3000", "transactionCheckInterval": "2000", "transactionOpBatchInterval": "200"}
	maps.Copy(values, s.values)
	return settings{s.name, values}
}

// Transactions committed directly or after a check are delivered exactly once, and the others
// never.
func TestTransactions(t *testing.T) {
	t.Parallel()
	clients, configs := javaAndGoClients(t, "transactions"), brokerConfigs()
	for _, row := range testutil.Scale(configs[len(configs)-1:], configs) {
		for _, c := range clients {
			t.Run(row.name+"/"+c.name, func(t *testing.T) {
				t.Parallel()
				broker := startBroker(t, quickTransactions(row), true)
				const count = 999
				r := c.start(t, broker, newRun(), fmt.Sprintf("transactions=%d", count), "transaction")
				r.finish()
				reportProblems(t, checkCompleted(r.Of("transaction")))
				reportProblems(t, checkTransactions(r.Of("transaction"), count, "commit", "check"))
				record("transaction", c.name, !t.Failed())
				r.logOnFailure()
			})
		}
	}
}

// Open transactions survive a kill and are resolved by a later producer of the group.
func TestTransactionsSurviveAKill(t *testing.T) {
	t.Parallel()
	c := javaClient("5.5.0", need(t, "transactions-kill", func() (string, error) { return bed.tools.ClientClassPath("5.5.0") }))
	rows := brokerConfigs()
	broker := startBroker(t, quickTransactions(rows[len(rows)-1]), true)
	run := newRun()
	before := c.start(t, broker, run, "undecided")
	before.finish()
	if err := broker.Stop(syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	if err := broker.Start(); err != nil {
		t.Fatal(err)
	}
	after := c.start(t, broker, run, "decided")
	after.finish()
	events := append(before.Of("undecided"), after.Of("decided")...)
	reportProblems(t, checkCompleted(before.Of("undecided")))
	reportProblems(t, checkCompleted(after.Of("decided")))
	reportProblems(t, checkTransactions(events, 101, "check", "commit"))
	before.logOnFailure()
	after.logOnFailure()
}
