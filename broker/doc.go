// Package broker assembles a broker from its sub-packages, and starts and stops them in order. It
// serves no requests itself.
//
//	storage.go    compaction, light queues and the tier; announcing new messages
//	tables.go     topics, groups, offsets and the other tables
//	services.go   sending, pulling, POP and the background services
//	frontends.go  the event loops and the two protocols
//	role.go       what a master and a slave do; replication.go follows the controller
//	lease.go      for how long an elected master may serve
//	snapshot.go   how a new replica gets the state beside the log
//	savedtopic.go reading one topic in a store from a backup, without starting the broker
//
// ARCHITECTURE.md has the tree and the shared mechanisms, and follows a send, a pull and a pop.
//
// # Roles
//
// Every Broker opens without a role; phase.go lists the phases that follow. becomeMaster in
// broker/role.go is the one way to become master, for a lone broker at its start and for a slave
// after an election. It walks one table, roleServices: add a row there for anything that only a
// master does. A lone broker runs the table's recover steps before its ports open, and its start
// steps after, so a request must not need those. A Broker never goes back from master to slave. To
// demote a master, truncate a log or install a snapshot, node/broker.go closes the broker and its
// store and opens new ones, so that ordinary recovery does the work. The name server and the
// registrations stay.
//
// node/warmup.go decides when a node that has started is ready, and node/leave.go takes one out of
// its cluster, for SIGTERM and a drain.
//
// A replica that lacks the state from before its log gets a snapshot first; broker/snapshot.go
// lists the steps. A new table must be added to tables in store/snapshot/files.go.
//
// In controller mode a master serves only while it has a lease, which broker/lease.go derives from
// the replies of the controller and of the slaves.
//
// # Goroutines
//
// These are the goroutines of the whole process, with their numbers.
//
//   - event loop (half the CPUs): sends, acks, in-memory pulls and pops, small dispatches; never
//     blocks, and allocates only for TLS, HPACK, deliveries and light queues.
//   - acceptor (1 per port): passes connections to the loops in turn; at the limit it evicts or
//     refuses one.
//   - TLS handshake (1 per handshake, up to 3,072): a connection's handshake; its loop then
//     encrypts and decrypts.
//   - control worker (8, plus 2 for the name server and 2 for routes): all other requests, and pops
//     and acks that would block; accounts share their time, and the requests of a connection run in
//     order.
//   - disk worker (as many as control workers): takes a control worker's place for a request that
//     may wait for old records, such as a lookup, and for pops of lite topics.
//   - gRPC (1 for sessions, 1 for checks of compressed half messages, 1 per call that may wait for
//     long): routes, assignments, ends of transactions, recalls, dead letters; see
//     broker/front/grpc/methods.go.
//   - gateway (1 for the list of brokers, 1 per master in use, 1 per dial or route fetch): ask name
//     servers, probe masters, open links.
//   - cold reader (4): pulls of old messages or with an SQL92 filter. The store fetches their
//     records from the disk, on goroutines that last for one window or one read.
//   - flusher, checkpointer, indexer (1 each): sync the log, unless an event loop has started the
//     sync; write and sync queues, with up to 3 helpers; index keys.
//   - reput reader and shards (1 + a quarter of the CPUs): build the queues under load, with
//     SYNC_FLUSH or replicas, and where a file must be written.
//   - allocator, prewriter, prefaulter (1 each; up to 4 prefaulters): prepare files, pages and disk
//     blocks past the end of the log.
//   - batch queue exporter (1 if there is a batch topic): writes batchconsumequeue/.
//   - compactor (1 if there is a compaction topic): copies and compacts its queues.
//   - light queue follower (1 with enableLmq or lite topics, and a few of Pebble per database):
//     adds units to the light queues, and trims them.
//   - tier (with a tier: 1, up to 4 uploads, 1 collector, 1 per fetch): upload rounds or follow
//     them; delete expired objects; read for clients, 16 at a time.
//   - store ticker, cleaner, scheduler (1 each): disk space and the checkpoint file; retention;
//     client expiry and saving the tables' files.
//   - console (1 if the HTTP port is on): samples the counters for the charts.
//   - state log (1 on a master): appends the batches of offsets.
//   - claim (1 per topic, for about a second): stores the first namespace that uses the topic.
//   - follower (1 per statelog.Machine until it leads, and 1 if it is saved periodically): apply
//     the log; write checkpoints.
//   - wait for the tier (1 per waiting request): posts the request back to its loop.
//   - HA (2 per slave on a master; 2 on a slave): send packets and read reports; append them and
//     copy metadata.
//   - role, lease (1 each in controller mode): follow the controller's assignments; watch the lease
//     and the disk.
//   - catalog (2 in controller mode): read the catalog; on a master, apply it.
//   - controller (1 per connection, and a few for Raft and liveness): elections and SyncStateSets.
//   - registrar (1 per external name server): keeps the broker registered.
//   - snapshot (1 per snapshot that a master sends, up to 4): reads the state files.
//   - delay level (1 per level): deliver messages when due.
//   - timer (1, plus 1 per running checkpoint or merge): copy timers to sorted files; deliver them
//     when due.
//   - idempotence (1 on a master): releases expired entries.
//   - lite expiry, deletions (1 each on a master): delete expired lite topics; finish the deletions
//     of topics and groups.
//   - stranded retries (1 on a master): moves them to the retry topic that their group reads.
//   - POP retry (up to 4 at work): copy expired messages to their retry topics.
//   - transaction checker, op writer (1 each): check open half messages, after reading those in the
//     tier; record ended ones.
//
// # Lock order
//
// No lock is held during a callback into another package, unless its package documents it. Locks
// are taken in this order:
//
//  1. A state file's lock, or the state log's.
//  2. The lock of a table: topics, groups, users, clients, locks or offsets.
//  3. A queue's write lock.
//  4. The append lock.
//  5. A subscription's list of held pops.
//  6. Leaves: long-poll stripes, mailboxes, unit rings, the dirty list, the two memory ledgers.
//
// Only locks 1 and 3 are held during file I/O, except that the append lock is held during the
// pwrite of an append. A file's lock is held while its save waits for a sync and for replicas; the
// state log's is not. The transaction ledger comes before the state log. A POP subscription's lock
// comes before all of these. A worker holds it while it reads headers from the disk, so a loop only
// tries it, after waiting for any other loop that has it. The ledger is also held during the
// appends of a decision, and while its rebuild reads the log and waits for the tier, so a loop only
// tries that lock too.
//
// A statelog.Follower holds one lock while it applies records, and another from a capture until the
// checkpoint is written. Both come before the locks of its Machine, which must therefore not call
// CatchUp or Save under those.
//
// The lock of broker/idempotence comes after the ledger and before lock 2. It is held from the
// lookups of a batch to the end of its append.
//
// Two locks of the store come before a subscription's lock and the ledger, because the store calls
// into the services under them:
//
//   - The cleaner's lock is held for a whole pass, which calls the functions of RetainFrom and
//     RetainBacklogs. So a service must not wait for retention while it holds a lock that those
//     take. The tier lists the backlogs too, without any lock of its own.
//   - The deletion lock is shared by HoldDeletions. A deletion holds it alone, and may list the
//     backlogs. So take it before any lock of a service, and never twice.
//
// # Seams
//
// The packages meet at these interfaces.
//
//   - engine.Engine: the one place that wires the background stages; restartable. Users: broker,
//     repair, crash and delay tests.
//   - engine.Gate: when a record may be acknowledged; writers never test the flush mode or the
//     role. Users: event loops, blocking sends.
//   - produce.Batch: header and body in, offsets or a wire.Error out; Send is the blocking form.
//     Users: Remoting and gRPC sends, replies.
//   - idempotence.Appender, transaction.Duplicates: records in, offsets of new or earlier records
//     out; whatever cancels a stored message must report it. Users: produce.Batch; rollbacks,
//     discards, recalls.
//   - frontend.Handler, frontend.Consumer, frontend.Job, frontend.Reader: a protocol decodes and
//     encodes; frontend appends, dispatches, waits and leaves the loop. Users: Remoting, gRPC.
//   - netio.Options.Protocols, Conn.HoldInput, Conn.HoldOutput: a protocol with its own framing
//     uses the same TLS, PROXY handling, budgets and sweep. Users: netio/h2.
//   - pop.Poll: one pop without a goroutine: search, non-blocking or blocking, park, be woken.
//     Users: frontend.
//   - pop.Lite, pop.Taker: another package chooses the queues of a pop and keeps its deliveries;
//     POP checks, holds and wakes it, and reads the records. Users: lite topics.
//   - statelog.Table, Log.Change: a plan validates a change and returns entries; Apply makes them
//     take effect on master, slave and at a start. Users: topics, groups, modes, users, quotas,
//     usage, offsets, locks, lite subscriptions; the progress of delays.
//   - statelog.Definitions, Log.ChangeShared: the catalog commits a change before the table makes
//     it, and passes it to the other broker names. Users: topics, groups, users, quotas.
//   - statelog.Machine, statelog.Follower: a service applies records; its follower reads them at a
//     start and on a slave. Users: the tables, POP, delays, timers, idempotence.
//   - fetch scan, store.Cursor: one queue scan, non-blocking or blocking. Users: pulls, cold
//     readers; delay, transactions and admin use the cursor.
//   - Store.RetainFrom, Store.RetainBacklogs, Store.RetainUnread: a service says which records
//     it still needs; retention and the tier keep them. Users: the state log, delays, timers,
//     transactions, POP, lite topics, compaction, light queues; the monitor, for active groups.
//   - Store.HoldDeletions, Store.RetainTombstones: no topic is deleted between a check for its
//     tombstone and an append; a tombstone stays while a pending message needs it. Users: delays,
//     timers, transactions, the tier's snapshots.
//   - store.Lifetime: a request that has looked up a topic or a group, or has a deadline, is
//     checked again under the lock under which it takes effect. Users: sends, retries, dead
//     letters, recalls; commits and resets.
//   - consumequeue.Archive, Store.OnDelete: a service keeps a copy of a queue's older messages, and
//     cursors read those from the copy. Users: compaction.
//   - Store.Protect: a feature that is switched off names the topics whose queues only look
//     expired; cleaning them is refused. Users: the tier, compaction, light queues.
//   - commitlog.Reader, Store.Records: reads the records of the live log in order and in bounded
//     memory; skips gaps, file ends and corrupt ranges. Users: followers, light queues, the
//     indexer.
//   - datadir.Planner: checks a directory without writing, then converts it under its lock; an
//     interrupted conversion can be repeated. Users: takeovers, doctor.
//   - sysio.FS, sysio.Network, Store.Now, Store.IntN: the files, sockets, wall clock and random
//     choices of one broker; a lint forbids the direct calls. Users: the whole broker; the
//     simulation replaces them.
//   - Store.Clocks: how far the times in a record are ahead of this machine's clock, if another
//     master wrote it. Users: idempotence, POP, transactions, lite expiry.
//   - node.Machine, controller.Storage: the same for a whole process, with its controller, name
//     server and changes of role; node.Node runs it. Users: the simulation of three nodes.
//   - sysio.Replace: writes a file under a temporary name, syncs and renames it. Users: state
//     files, takeovers, repair, restore, the tier in a directory.
//   - kv.Engine: opens a key-value store; commands inject Pebble, so other packages do not link it.
//     Users: light queues, storeType=defaultRocksDB.
//   - sysio.FS below the queues: queues, recovery and dump see files, whichever store type holds
//     them. Users: store/kvqueue.
//   - consumequeue.Source, Store.ServeLightQueues: LookupQueue builds a read-only Queue on demand,
//     which is freed when nothing refers to it. Users: light queues.
//   - consumequeue.Tier, store.Tier: older messages come from a slow store without blocking: a read
//     returns store.PendingError, and its request runs again when the data has arrived. Users:
//     tiered storage.
//   - loop.Group, loop.Signal, loop.Backoff: start and stop background goroutines, wake them, and
//     pace their retries. Users: delays, timers, transactions, replication, the controller, the
//     store kinds.
//   - tlsconfig.Peers, netio.Conn.Node: who is a node, and who is trusted by address; a node's own
//     requests may do everything, so a client's go only over a link. Users: client.Security, HA,
//     the controller, the gateway.
//   - client.Pool: keeps one Remoting connection per address, and dials it on first use. Users:
//     broker/cluster, broker/replica/upstream, the gateway, admin commands, bench.
//   - perf.RegisterFields: exports each tagged field of a Stats struct as a metric, so a metric is
//     declared beside its counter. Users: node, for the Stats of each package.
//   - acl.Rule, acl.Call: a signature in, a decision per resource out; nil if access control is
//     off. Users: Remoting, gRPC, HTTP.
//   - netio.Conn.Account, budget.Pool, account.Queue, account.Ranking: whom a connection is charged
//     to; its share of memory, of workers and of entries. Users: every limit on connections and
//     requests.
//   - clients.ConnID, clients.Peer: a client's identity and how to notify it. Users: groups, locks,
//     transaction checks.
//
// A new protocol is a package beside broker/front/remoting that serves a frontend.Port and calls
// these seams. The gateway opens that port.
package broker
