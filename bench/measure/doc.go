// Package measure has the bookkeeping of a benchmark: when each message is due, what has happened
// in each second, and which messages are missing, repeated or out of order. It opens no connection.
//
// A worker of package generator owns each value here, so nothing is safe for concurrent use.
package measure
