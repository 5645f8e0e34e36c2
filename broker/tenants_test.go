package broker_test

import (
	"testing"

	"peregrine/broker"
	. "peregrine/broker/internal/harness"
	"peregrine/internal/budget"
)

// tenants is a broker with access control and two users, whose connections all come from one
// address. "greedy" may use the topics T and greedy-*, and the groups greedy-*. "modest" has the
// topics Other and modest-*, and the groups modest-*.
type tenants struct {
	*Broker
	t *testing.T
}

// greedy and modest return a new connection of that user.
func (b tenants) greedy() *Client { return b.As("greedy") }
func (b tenants) modest() *Client { return b.As("modest") }

// sharedLimit is a row of docs/reference/limits.md that accounts share.
type sharedLimit struct {
	name     string
	settings []string
	shrink   func(*budget.Memory)  // optional; it gets the budgets of SmallContainer
	options  func(*broker.Options) // optional
	hangs    bool                  // the broker has name servers that never respond

	// exhaust takes all that greedy can get, over many connections and groups. It must fail the
	// test unless it has reached the limit.
	exhaust func(tenants)
	// served must fail the test unless modest still gets what the limit is for.
	served func(tenants)
}

var sharedLimits = []sharedLimit{
	// What connections and requests hold; see tenantsheld_test.go.
	{name: "held pulls", shrink: ceiling(100*704, budget.HeldPulls), exhaust: exhaustHeldPulls, served: holdsPulls},
	{name: "connections", settings: fewConnections, exhaust: exhaustConnections, served: connectsOften},
	{name: "partial frames", settings: smallMessages, shrink: smallNetwork, exhaust: exhaustInbound, served: sends},
	{name: "unsent responses", settings: []string{LargeFiles}, exhaust: exhaustOutbound, served: pullsALargeMessage},
	{name: "control workers and their queue", settings: smallMessages, shrink: ceiling(1400<<10, budget.Jobs),
		exhaust: exhaustWorkers, served: usesAWorker},
	{name: "cold readers", settings: []string{"enablePropertyFilter=true"}, exhaust: exhaustColdReaders, served: pullsWithAFilter},
	{name: "requests that wait for a client", settings: smallMessages, shrink: smallNetwork, exhaust: exhaustRelay, served: getsAReply},
	{name: "gRPC sessions", shrink: fewSessions, exhaust: exhaustSessions, served: keepsOne("grpc_sessions")},
	{name: "open gRPC transactions", shrink: fewSessions, exhaust: exhaustHalves, served: keepsOne("grpc_transactions")},
	{name: "sends that wait for a sync", settings: []string{"flushDiskType=SYNC_FLUSH", "syncFlushTimeout=60000"},
		shrink: ceiling(16<<10, budget.GatedSends), exhaust: exhaustGate, served: waitsForTheGate},
	{name: "QUERY_ASSIGNMENT", exhaust: exhaustAssignments, served: waitsForAnAssignment, hangs: true},
	{name: "gRPC calls that wait", shrink: ceiling(1300<<10, budget.WaitingCalls),
		exhaust: exhaustWaitingCalls, served: waitsForARoute, hangs: true},

	// The entries of tables; see tenantstables_test.go.
	{name: "groups", shrink: smallTables, exhaust: fillsGroups.exhaust, served: fillsGroups.servedAcrossRestarts},
	{name: "topics of sends", shrink: smallTables, exhaust: fillsTopics.exhaust, served: fillsTopics.servedAcrossRestarts},
	{name: "retry topics", shrink: smallTables, exhaust: exhaustByHeartbeats, served: getsARetryTopic},
	{name: "queues of topics", shrink: smallTables, exhaust: fillsQueues.exhaust, served: fillsQueues.servedAcrossRestarts},
	{name: "offsets", shrink: smallTables, exhaust: fillsOffsets.exhaust, served: fillsOffsets.servedAcrossRestarts},
	{name: "pull positions and statistics", shrink: smallTables, exhaust: exhaustTracking, served: isTracked},
	{name: "POP deliveries", shrink: smallPops, exhaust: fillsDeliveries.exhaust, served: fillsDeliveries.servedAcrossRestarts},
	{name: "request modes", shrink: ceiling(24<<10, budget.Modes), exhaust: fillsModes.exhaust, served: fillsModes.servedAcrossRestarts},
	{name: "held pops", settings: []string{"maxPopPollingSize=8"}, exhaust: exhaustHeldPops, served: holdsAPop},
	{name: "client registrations", shrink: ceiling(72<<10, budget.Registrations), exhaust: exhaustRegistrations, served: staysRegistered},
	{name: "queue locks", shrink: ceiling(96<<10, budget.Locks), exhaust: exhaustLocks, served: getsLocks},
	{name: "light queues", settings: fewLightQueues, exhaust: fillsLight("").exhaust, served: fillsLight("").servedAcrossRestarts},
	{name: "light queues of delayed messages", settings: fewLightQueues, exhaust: fillsLight("DELAY\x0118\x02").exhaust,
		served: fillsLight("").served},
	{name: "timers", exhaust: fillsTimers.exhaust, served: fillsTimers.servedAcrossRestarts},
	{name: "deleted topics", exhaust: fillsTombstones.exhaust, served: fillsTombstones.servedAcrossRestarts},

	// What services do or remember; see tenantswork_test.go.
	{name: "open transactions", shrink: ceiling(32<<10, budget.Transactions),
		exhaust: fillsTransactions.exhaust, served: fillsTransactions.servedAcrossRestarts},
	{name: "recalls", settings: []string{"recallMessageEnable=true"}, exhaust: fillsRecalls.exhaust,
		served: fillsRecalls.servedAcrossRestarts},
	{name: "idempotence", shrink: smallIdempotence, exhaust: exhaustIdempotence, served: storesNoDuplicate},
	{name: "unused queues", shrink: ceiling(16<<10, budget.Queues), exhaust: exhaustUnusedQueues,
		served: waitsOnAnUnusedQueue},
	{name: "reads of the tier", settings: tierSettings("/tier"), options: stallingTier, exhaust: exhaustTier, served: readsTheTier},

	// Discarded transactions, delayed responses, and POP's results and copiers are tested in their
	// packages. For label sets, see TestOneUsersLabelSetsLeaveRoomForAnothers in node.
	// The disk needs a file system of its own; see TestNoUserCanFillTheDisk.
}

func TestNoTenantCanExhaustALimitForAnother(t *testing.T) {
	for _, limit := range sharedLimits {
		t.Run(limit.name, func(t *testing.T) {
			b := addTenants(t, Start(t, withLimit(t, limit)))
			limit.exhaust(b)
			limit.served(b)
		})
	}
}

// withLimit enables access control, and makes a limit easy to reach.
func withLimit(t *testing.T, limit sharedLimit) Option {
	o := SmallContainer
	if limit.shrink != nil {
		limit.shrink(&o.Limits.Memory)
	}
	if limit.options != nil {
		limit.options(&o)
	}
	if limit.hangs {
		o.NameServers = silentServers(t)
	}
	return Combine(WithOptions(o), With("peregrine.eventLoops=1"), With(limit.settings...), WithACL())
}

func addTenants(t *testing.T, started *Broker) tenants {
	b := tenants{started, t}
	for user, topic := range map[string]string{"greedy": "T", "modest": "Other"} {
		b.AddUser(user, "Allow Topic:"+topic+" Pub,Sub", "Allow Topic:"+user+"-* Pub,Sub", "Allow Group:"+user+"-* Sub").Close()
	}
	return b
}

// ceiling returns a sharedLimit.shrink that gives each of some kinds the given bytes.
func ceiling(bytes int64, kinds ...budget.Kind) func(*budget.Memory) {
	return func(m *budget.Memory) {
		for _, k := range kinds {
			m.Ceilings[k] = bytes
		}
	}
}
