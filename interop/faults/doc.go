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
// endpoints. The application sends to the topic "sends" twice a second. For each line "GROUP TOPIC"
// on its standard input it starts a push consumer, which is orderly if the topic is "ordered". A
// start that fails is repeated after 3 s, as a service manager would do. A consumer that has
// started is never restarted.
//
// The application prints each interop.Event as a line of JSON. The field "s" is the group or
// "producer", and "at" is the time. The kinds are "started", "sent", "got" with the body in "id",
// and "retry" with the "error" of a start or a send.
package faults
