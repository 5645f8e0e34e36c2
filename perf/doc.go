// Package perf provides observability: an HTTP server with handlers for metrics, health checks and
// profiles, an asynchronous logger, and the version and machine details printed at startup.
//
// It does not depend on the broker. Metrics and readiness are callbacks that run only when
// requested, so they add no cost per message. Callbacks run outside Registry.mu and may register
// more metrics.
//
// Most metrics are tagged fields of a package's Stats struct; see RegisterFields.
//
// Metrics use the Prometheus text format with `le` histograms. Go runtime and process metrics come
// from VictoriaMetrics/metrics.
package perf
