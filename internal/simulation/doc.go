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
// A script fixes the choices of a run, but not the order of the broker's goroutines. Each run has a
// process of its own with one processor, so a failure nearly always repeats. It is shrunk to the
// steps that matter, and saved with its trace. Once the fault is fixed, that script goes to
// testdata/.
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
// The faults are cuts between nodes, also one-way; freezes; kill -9 and power cuts; replaced and
// full disks; SIGTERM, drains, elections. Only one node at a time loses data. A freeze stops a
// node's traffic, but not its goroutines or its disk. Requests may fail from the start of a fault
// until all replicas are in sync again, and one that fails may or may not take effect. At the end
// each replica is elected and audited, and the logs are compared.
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
//   - A node that has no master in reach responds within 3 s.
//
// # Protocols
//
// The client speaks Remoting. With the feature grpc it also has a grpc-go connection to the same
// broker, for the sends and pops that say grpc=yes. Acks, changes of the invisible time, recalls
// and verdicts use the protocol that their message came with, and checks are answered over
// Remoting. The model is the same for both.
//
// # The model
//
// For each message, the model says one of three things:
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
// # Files
//
//	script_test.go, generate_test.go   scripts, shrinking, and what a seed chooses
//	simulation_test.go                 the table of steps, and a run from start to end
//	node_test.go, client_test.go       the broker's machine, and the connection to it
//	grpc_test.go                       the same requests over gRPC
//	model_test.go, allowances_test.go  what time, retention and crashes may do to a message
//	produce_, consume_, admin_, light_, lite_, faults_test.go   the steps
//	resend_test.go                     producers that repeat their sends
//	settings_test.go                   groups, users and other settings; queue locks
//	cluster_, replica_, clusterfaults_, generatecluster_test.go   three nodes, and their faults
//	forward_test.go, handover_test.go  clients of a slave; sends during a handover
//	audit_test.go, lookups_test.go     reading everything, and judging it
//	seeds_test.go, features_test.go    running seeds and scripts; counting where features met
package simulation
