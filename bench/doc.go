// Package bench implements the commands of `peregrine bench`, a load generator. It uses only
// RocketMQ's protocols, so it measures any compatible broker in the same way.
//
// The work is divided among these packages, each of which imports only the packages below it:
//
//	generator   the clients of each protocol, and the runs that drive them
//	measure     counts, histograms, schedules of arrivals, and the checks for loss and order
//	report      the results, as JSON, as text and as an HTML page
//	requests    the bytes that the producers write
//	workload    workload files
//	cpuprofile  the stages of a CPU profile
//
// A mode (modes.go) turns flags into the options of one stream, and run.go reads several streams
// from a file. sweep.go, compare.go, plan.go and neighbours.go combine several runs. A run leaves
// its topics and groups behind, so each command deletes them after its last run.
package bench
