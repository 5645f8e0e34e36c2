// Package simulation contains only tests. They run the whole broker in virtual time
// (testing/synctest), on a simulated disk, object store and network, and speak to it only as its
// clients and its operator do. Most faults are where two features meet, so one run has many.
//
// # Runs
//
// A seed gives a script: a configuration with some of the features and tiny files, and about 200
// steps. The steps are what clients do, and what happens to a broker: kill -9 and power cuts, also
// in the middle of a request, a start or a stop; a full disk; steps of the clock; failed, hanging
// and late requests to the tier; a feature that is switched off or on; lost derived files; repair
// and restore. For example:
//
//	broker features=delay,tier fileReservedTime=1
//	create topic=A
//	send topic=A level=5
//	disk used=87
//	send topic=A size=1500 repeat=30
//	powercut
//	audit
//
// Every run ends with the faults lifted, the consumers drained, the clock past all that is pending,
// and an audit.
//
// Each run has a process of its own with one processor. A failure is run again ten times, shrunk to
// the steps that matter, and saved with its trace. Once the fault is fixed, that script goes to
// testdata/, or to testdata/timed/ if it needs the changed runtime.
//
// # Time
//
// The first step says what takes time, as in "latency=disk,link,tier,stall". Delays are seeded, and
// now and then long. With stall and yield, goroutines of the broker are held up around their locks.
// With shrink, the limits that package shrink marks are lowered, and skew sets the clocks of a
// cluster apart. With evict, the page cache is emptied every second, so that pulls, pops and
// retries wait for their records.
//
// The window of a race or of a misordered sync is short, so seeds aim at it. Requests and crashes
// can wait for the instant in which a goroutine is held up. The step hang stops a disk, one
// goroutine, or only the syncs of one kind of file, while all else runs on towards a power cut.
//
// Go's virtual clock stands still while a goroutine waits for a mutex, and its scheduler has random
// choices of its own. So "make simulate" builds with a changed runtime, from
// internal/testutil/overlay, in which the seed decides those too. Plain "go test" has instant
// disks, no stalls and the usual limits. It runs only the seeds and scripts that quick_test.go
// selects, unless PEREGRINE_TEST_THOROUGH is set, as it is in "make ci".
//
// # Applications
//
// Every other seed does its work through applications, which run beside the script and beside each
// other, on several event loops. They behave as the official clients do: they hold their pulls and
// pops, send heartbeats, rebalance, lock queues, leave renewal to the broker, ignore the response
// to a send-back, and connect again under their id. Their steps only start the work, so a crash
// meets it at any instant:
//
//	broker latency=disk,link
//	topic name=X queues=2
//	group name=g topic=X kind=orderly
//	join client=a group=g work=200ms
//	join client=b group=g
//	produce client=p topic=X count=50 depth=8
//	break client=a ours=300ms gap=1s
//	wait for=30ms
//	powercut
//
// Their model is a history. It has the start and the end of each request, and accepts any order of
// those that overlap. It insists on these promises:
//
//   - An acknowledged message is in its queue once, behind those that were acknowledged before it
//     was sent. One that was rejected, recalled, rolled back or sent to a deleted topic is nowhere.
//   - Each group processes it, in order if the group is ordered. It becomes a dead letter only
//     after as many attempts as the group allows. A fault stands for an attempt only if it has cost
//     the response to a pop that could have carried the message. If the group changes its protocol
//     or its ordering, it still gets what it has failed.
//   - A group processes it again after an acknowledged redelivery, and no other group does.
//   - It is not popped while it is invisible or after its ack, except once for each reset.
//   - A group that pulls gets it again only for a reason: a commit that was not made, was overtaken
//     or came just before a crash; a reset; a stale position; or a send-back, a redelivery or an
//     expired pop, each of which explains one copy in the retry topic.
//   - When a client learns of a message or of a change, every replica has it, and has synced it if
//     that is promised. Changes and commits that overlap are all there at the end.
//   - No queue has two consumers that trust their lock.
//   - No pull or pop stays held while a message is ready for it. That is measured in idle time,
//     during which no simulated delay was in progress, so it is exact up to the broker's own pauses
//     in timing_test.go. After a lost response, a message is ready again at the documented time.
//   - When all is deleted and has expired, a lone broker has no more files and goroutines than at
//     its start, and no table has one of their names.
//
// # Swarm seeds
//
// Some work of the broker needs several things to come together, and a seed that draws from all
// steps almost never gets there. A swarm seed repeats the steps of one theme, with at most two
// further features, three other kinds of step and three kinds of fault. The themes are retries that
// follow their group, redeliveries, verdicts between the steps of a transaction check, lost
// deliveries, queues that change hands, and the catalog.
//
// A run of seeds ends with how often each rare step of rare_test.go has taken effect. Two or more
// swarm seeds of each theme fail if they leave out a rare step.
//
// # Small disks
//
// The step disk lets another program take the space, and give it back. With capacity in the first
// step, the disk has so many KiB instead, and the broker's own files fill it. No step enlarges that
// disk, so these seeds check progress as well as safety:
//
//	broker features=delay capacity=1536
//	create topic=A
//	create topic=N
//	consume topic=A count=1
//	arm how=powercut in=cleaner).move after=3
//	flood topics=N,N,A size=3500 percent=130
//	consume topic=A count=32 fail=yes level=2
//	catchup
//
// A flood sends until the disk stays full. Consumers lag, or fail their messages, which become
// retries and dead letters. Processes end within a move, a sweep or the deletion of a log file. In
// a catch-up the consumers work again, and no operator helps. Within 200 s each group must have all
// that is due for it, and the broker must have accepted an eighth of its disk in new messages. A
// stream that follows is mostly not owed, and none of its sends may be rejected.
//
// Some messages stay owed during a catch-up: dead letters, open transactions, long delays, and the
// rare tag of a group that is away. That group's other messages must not hold the disk, and neither
// must a topic from which a group has unsubscribed. Every fourth seed has three nodes.
//
// # Clusters
//
// A script that begins with "cluster" runs three nodes. Each is the serve command with the settings
// of deploy/cluster: a controller, a name server and a replica. The client takes the master from
// the routes, so it may be talking to one that has been replaced. Steps name a node by its number
// or by its role:
//
//	cluster features=acl
//	set what=user name=a value=7
//	isolate node=master
//	wait for=5s
//	heal
//	audit
//
// The faults are cuts between nodes, also one-way; freezes; kill -9 and power cuts; replaced, full
// and hanging disks; SIGTERM, drains, elections. Only one node at a time loses data, except in a
// blackout, which cuts the power of all. A freeze stops a node's traffic and its disk, but not its
// timers. Requests may fail from the start of a fault until all replicas are in sync again, and one
// that fails may or may not take effect. At the end each replica is elected and audited, and the
// logs are compared.
//
// A node can also be slow, with pauses or a narrow link, or have its HA port blocked. Saved scripts
// use the step steady to say what a producer gets meanwhile, and how the SyncStateSet changes.
//
// The step second adds a broker name with one replica, and takes it away for a while, also from the
// controllers. By the time that it serves, it must have each acknowledged change of a group, a
// user, a quota or a setting, and no topic that the cluster has deleted. At the end no replica may
// differ from the catalog.
//
// # Forwarding
//
// With the step stay, the client keeps to one node whatever its role, and misdirect does so for one
// change. The model is the same. Only what a slave would answer from its own copy, such as a lookup
// by key, is asked of the master. There are two more rules:
//
//   - An election or a drain in a whole cluster is no fault. No request fails, no connection
//     closes, and the new master knows the producer without another heartbeat. If the step has a
//     topic, further producers send to all nodes meanwhile, and their messages keep their order.
//   - A node that has no master in reach responds within 3 s, or 4 s to a change of a setting.
//     That is not checked while the network between the node and its client is slow.
//
// # Protocols
//
// The script's own client speaks Remoting. With the feature grpc it also has a grpc-go connection
// to the same broker, for the sends and pops that say grpc=yes. Acks, changes of the invisible
// time, recalls and verdicts use the protocol that their message came with, and checks are answered
// over Remoting. The model is the same for both.
//
// # Exercises
//
// Many requests have one right answer only while nothing fails: invalid sends, SQL92 filters, lite
// subscriptions, routes, replies, listings. The step exercise makes a series of them on a topic of
// its own, if there is no fault at that point of the run, and compares each answer exactly.
//
// # Copies of the store
//
// Some damage loses a message for good, or keeps the broker from starting. So three steps stop a
// lone broker and work on copies of its disk, and the run goes on with the untouched one:
//
//   - mistake makes each of the mistakes for which docs/reference/store-errors.md says that the
//     directory is refused. The start must fail and change nothing.
//   - corrupt damages a record, a unit or a file. The copy must then serve what an intact copy
//     does, apart from that record, also after a kill -9 or a repair.
//   - migrate lets an empty slave follow the copy without a controller, and then promotes it.
//
// # Going back to a moment
//
// The step undo kills all nodes, and notes that moment. It starts them again, and behind the back
// of the model it sends, pops, acknowledges and deletes topics, with a failover or a kill in
// between. It then takes a backup, of which the first attempt is interrupted, and restores each
// node to the noted moment on a new machine. The model accepts only what the first kill would have
// left.
//
// # The model
//
// For each message of the script's own client, the model says one of three things:
//
//   - It must be readable: it was acknowledged, is due or committed, and no allowance applies. A
//     pull returns it once, unchanged, at the offset that its sender was given. So do its light
//     queues and the lookups by key, id and time, and each consumer group gets it.
//   - It must never be readable: its send was rejected, it is not due, it was rolled back or
//     recalled, its topic was deleted, or it was found missing after a crash.
//   - It may be missing or repeated. Each reason for that is an allowance, which quotes the
//     sentence of the documents that tells users so.
//
// On an idempotent topic the producer retries a send that is in doubt, and the step resend repeats
// acknowledged ones. Neither has an allowance, and a resend must get its first result.
//
// A topic, a group, a request mode, a user or a policy has the value of its last acknowledged
// change, or of a later one that failed. In a cluster, no queue offset is given out twice, no lock
// goes to a second client within its period, and a planned handover keeps all committed offsets. A
// node that has heard no other for the heartbeat timeout accepts no change, whatever its role.
//
// The views of messages are checked too; see store.Views. A store that closes with a pinned file
// logs a bug, which fails the run. And "make simulate" builds with the tag invariants, with which
// a view is overwritten at its release. A client that gets such bytes finds its message changed.
//
// Unless cleanFileForciblyEnable is true, an active group gets every message that it is owed, even
// if the message's file was allowed to go. Until then the message is found by its offset, its key
// and its id: after a crash, on each replica, and in a store that was restored from a backup. The
// only exception is an expired message whose loss the broker lists; see owed_test.go.
//
// A line in peregrine.losses fails "peregrine health". So no node may have such a line, unless the
// run has filled a disk or has removed the files of the timers; see losses_test.go.
//
// # Adding a feature
//
// A feature that works alone can still lose data where it meets retention, deletion, a restore or
// another feature. So it gets no harness of its own, but joins this one. For example, timer
// messages took these five steps:
//
//  1. Name it in features_test.go, with a bit and an entry in featureNames. Seeds now include it at
//     random, and make ci fails until it has met every other feature on some message. If a key
//     switches it, add that to switches, and if it has derived files, add those to derived.
//  2. Use it over the wire: send timer=9s, and a new step, recall. A step is a method in the table
//     steps. It must do nothing where it does not apply, since shrinking removes the steps before
//     it.
//  3. Generate it: a row in workload or faults in generate_test.go. Keep rows short and general;
//     the seeds combine them.
//  4. Say what must happen: model.wait releases a timer at its time, isDue insists on it from then
//     on, and a recall sets never. Set the feature's bit on a message only when a reader has really
//     got it.
//  5. Say what may happen, as little as you can. Each loss or repeat needs an entry in
//     allowances_test.go, which quotes a sentence of docs/. If the broker could avoid it, fix the
//     broker instead.
//
// A row in workload also runs in the seeds with three nodes, so the feature meets failovers. For a
// new table that administrators change, add a row to settingKinds in settings_test.go.
//
// If its requests can overlap with others, let an application use it too: appSteps has their steps,
// and history_test.go their rules. If seeds seldom reach it, give it a theme and a rare step.
//
// Then break the feature on purpose, and check that make simulate notices. Keep that bug as a patch
// in testdata/mutations, with the script that finds it; mutations.sh describes the form.
//
// Two rules keep the broker fit for virtual time:
//
//   - Take files, sockets, the time of day and random choices from the seams in broker/doc.go.
//   - Do not wait for time or for a peer while holding a mutex that another goroutine may need.
//     With Go's own runtime, which make test uses, that stops the virtual clock. A lock that must
//     be held while waiting for a replica is a loop.Mutex.
//
// # Files
//
//	script_test.go, generate_test.go   scripts, shrinking, and what a seed chooses
//	simulation_test.go                 the table of steps, and a run from start to end
//	node_test.go, client_test.go       the broker's machine, and the connection to it
//	grpc_test.go                       the same requests over gRPC
//	model_test.go, allowances_test.go  what time, retention and crashes may do to a message
//	owed_test.go                       what retention must keep for a group; groups that lag
//	smalldisk_, generatesmalldisk_test.go   disks that the broker fills; the check of progress
//	backup_test.go                     a backup that replaces the disk
//	undo_test.go                       a restore to the moment before a series of mistakes
//	produce_, consume_, admin_, light_, lite_, faults_test.go   the steps
//	resend_test.go                     producers that repeat their sends
//	settings_test.go                   groups, users and other settings; queue locks
//	cluster_, replica_, clusterfaults_, generatecluster_test.go   three nodes, and their faults
//	catalog_test.go                    the second broker name
//	slow_test.go                       slow nodes, and the rate of sends beside them
//	forward_test.go, handover_test.go  clients of a slave; sends during a handover
//	audit_test.go, lookups_test.go     reading everything, and judging it
//	latency_, stalls_, runtime_test.go   delays, hangs and stalls; the hooks of the changed runtime
//	objects_test.go                    the tier as a map, a directory or a bucket
//	app_test.go, generateapps_test.go  the connections of an application; seeds with applications
//	producers_, pullers_, poppers_, administrator_test.go   what applications do
//	retries_test.go                    groups that change their kind; redeliveries and skips
//	contention_test.go                 clients that change one table at once
//	swarm_test.go, rare_test.go        seeds with one theme; the rare steps that they must reach
//	repeats_, deadletters_test.go      when a pull may repeat a message; when a dead letter is right
//	history_, groups_, timing_, leftovers_test.go   the other promises to applications
//	exercise*_test.go                  requests with one right answer, between the faults
//	overload_test.go                   a small client beside a job that outruns the disk
//	copies_, corruption_, slave_test.go   copies of the store
//	seeds_test.go, features_test.go    running seeds and scripts; counting where features met
package simulation
