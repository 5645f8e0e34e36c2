// Package faults runs unmodified clients in all languages through the faults of a cluster. Run it
// with "make test-faults". With INTEROP_TARGET=apache, Apache RocketMQ runs the same cells as the
// control.
//
// A cell is one layout with one fault; cells_full_linux_test.go has the table. Each node is a
// network namespace with a host name and the usual ports, and all clients share one more namespace.
//
// The test itself sends the messages that the groups must get, straight to whichever node accepts
// them. So a stuck producer cannot hide a stuck consumer, and the test knows when the cluster
// served. history.go judges the deliveries against these sends.
//
// # The applications
//
// Each client has a small application, whose only argument is the list of name servers or of
// endpoints. If the variables CLIENT_USER and CLIENT_PASSWORD are set, it signs in with them and
// uses TLS. The application sends to the topic "sends" twice a second. For each line "NAME TOPIC"
// on its standard input it starts a push consumer in the group NAME, which is orderly if the topic
// is "ordered". A start that fails is repeated after 3 s, as a service manager would do. A client
// that has started is never restarted.
//
// The applications of the gRPC SDKs know two more kinds of NAME. If it ends with "_simple", they
// start a simple consumer with a wait of 20 s. If it ends with "_producer", they start a further
// producer. A topic whose name begins with FIFO, DELAY or TRANSACTION gets messages of that type.
//
// The application of the Java Remoting clients also has the consumers that the suite "filesystems"
// needs. Its push consumer of an unordered topic fails every message while the working directory
// has a file named "failing". The end of NAME selects the other consumers:
//
//	_rejecting    a push consumer that makes a dead letter of every message
//	_simple       a lite pull consumer that assigns itself all queues and has autoCommit=false
//	_last_simple  the same, but it commits the offset of its last message instead of the next offset
//	_rare_simple  a lite pull consumer that subscribes to the tag "rare"
//
// The body of a producer's message number N is "PID/N", and its message group is "g" with N modulo
// 8. At the end of a cell, the test looks in the queues for every send that was acknowledged.
//
// The application prints each interop.Event as a line of JSON. The field "s" is NAME or "producer",
// and "at" is the time. The kinds are "started", "sent" and "got" with the body in "id", and
// "retry" with the "error" of a start, a send or a receive. The Java applications leave out the
// spaces at the end of a body, so that a test can pad its messages.
package faults
