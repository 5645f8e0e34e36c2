// Package budget divides the memory and the file descriptors of the process among the things that
// grow with client input.
//
// Memory is kept in two ledgers, whose limits add up to the limit of the Go heap:
//
//   - Requests has what a connection holds and can lose: buffers, jobs and requests that wait.
//   - State has what stays: table entries, subscriptions, deliveries and queues.
//
// A charge has a Kind, and most have an account. One rule divides every level: each may hold
// as much as remains free. It applies to an account within the ledger and within a kind, to a kind
// within what its account may have, and to a connection within that. So the first gets half, the
// next a quarter, and a newcomer always finds room. In particular no kind has more than half of a
// ledger, and held pulls cannot stop sends even where all clients are one account.
//
// State does not drain by itself, and on many brokers one user has all of it. So there a user may
// hold seven times what remains free. With Memory.Undivided, users are not limited one by one.
//
// What does not fit is refused. Where that is impossible, as for bytes that have already arrived,
// or would let a few connections shut the others out, Evict chooses who gives way.
//
//	budget.go   the limits of a process
//	kinds.go    the kinds; a new table or queue adds a row there
//	ledger.go   the ledgers, and the Pool through which a package charges its kind
//	usage.go    how full each kind is, for the metrics and "peregrine health"
//	holding.go  what one connection has of a Pool
//	evict.go    who loses memory when a Pool is full
//	process.go  the Go heap and the file descriptors
package budget
