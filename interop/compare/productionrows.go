package main

import "fmt"

// The rows that the tables refer to.
var (
	aloneRow         = &row{name: "alone", title: "alone", setup: volumeAsync, volumeLoad: volumeLoad{limits: standard}}
	filteredAloneRow = aloneRow.withFilter()
	syncAloneRow     = aloneRow.withSyncFlush()

	takeoverRow = &row{name: "takeover", title: "from Apache's clean stop", setup: volumeTakeover}
	ratesRow    = &row{name: "rates", title: "rising rates"}

	loneRow       = &row{name: "app-lone", title: "application, lone broker, 1,000/s", mode: "pull", applicationRate: 1000}
	replicatedRow = &row{name: "app-replicated", title: "application, master of three replicas, 1,000/s", setup: replicated,
		mode: "pull", applicationRate: 1000}
)

// productionRows run in this order. Consecutive rows with the same setup share their brokers.
var productionRows = []*row{
	aloneRow,
	catchUpRow("pull", tenth, standard),
	catchUpRow("pull", tenth, fast),
	catchUpRow("pull", hundredth, standard),
	catchUpRow("pull", hundredth, fast),
	filteredAloneRow,
	catchUpRow("pull", tenth, standard).withFilter(),
	catchUpRow("pop", tenth, standard),
	catchUpRow("pop", tenth, fast),
	catchUpRow("pop", hundredth, fast),
	// Apache's proxy chooses the invisible time, so this row would disturb later ones; see
	// popInvisible.
	catchUpRow("grpc", tenth, fast),

	syncAloneRow,
	catchUpRow("pull", half, standard).withSyncFlush(),
	catchUpRow("pull", hundredth, standard).withSyncFlush(),
	// These two rows change the backlogs, so they come after the catch-ups.
	{name: "queues", title: "SYNC_FLUSH, 1,500 sends/s to 1,624 queues", setup: volumeSync,
		volumeLoad: volumeLoad{limits: standard, isSteady: true}},
	{name: "retention", title: "SYNC_FLUSH, the same sends while files expire", setup: volumeSync,
		volumeLoad: volumeLoad{limits: standard, isSteady: true, expires: true}},

	{name: "50-groups", title: "50 groups catch up with little memory", setup: volumeLowMemory,
		volumeLoad: volumeLoad{limits: standard, catchUp: "mixed", backlog: tenth, groups: 50}},
	takeoverRow,

	replicatedRow,
	{name: "app-loops", title: "application, threads for 16 cores, 1,000/s", setup: manyLoops, mode: "pull", applicationRate: 1000},
	loneRow,
	{name: "app-transaction", title: "application, transactions, 1,000/s", mode: "transaction", applicationRate: 1000},
	ratesRow,
}

func catchUpRow(protocol string, b backlog, l limits) *row {
	titles := map[string]string{"pull": "pull", "pop": "POP", "grpc": "Java gRPC"}
	return &row{name: protocol + "-" + b.name + "-" + l.name, setup: volumeAsync,
		title:      fmt.Sprintf("%s catch-up of %s, %s volume", titles[protocol], b.title, l.name),
		volumeLoad: volumeLoad{limits: l, catchUp: protocol, backlog: b, groups: 1}}
}

func (r row) withFilter() *row {
	r.name = "sql-" + r.name
	r.title = "SQL92, " + r.title
	r.filter = smallFilter
	return &r
}

func (r row) withSyncFlush() *row {
	r.name = "sync-" + r.name
	r.title = "SYNC_FLUSH, " + r.title
	r.setup = volumeSync
	return &r
}

// isCatchUp reports whether the row measures how fast one group catches up.
func (r *row) isCatchUp() bool { return r.groups == 1 }

// hasControlOnVolume reports whether a second small application uses an idle broker during the row.
// A catch-up, its client and the simulated volume can keep all cores busy. The control shows how
// much of the latency comes from that, whatever the broker under test does.
func (r *row) hasControlOnVolume() bool { return r.setup == volumeAsync || r.setup == volumeLowMemory }

// isLong reports whether the row has --long-rounds instead of --rounds.
func (r *row) isLong() bool { return r.isSteady || r.groups > 1 || r.setup == volumeTakeover }

func (r *row) runsOn(side string) bool { return side != apacheName || r.setup != volumeLowMemory }

// baseline returns the row with the same application, but without the load or feature under test.
func (r *row) baseline() *row {
	switch {
	case r.isApplication():
		return loneRow
	case r.filter != "":
		return filteredAloneRow
	case r.setup == volumeSync:
		return syncAloneRow
	}
	return aloneRow
}
