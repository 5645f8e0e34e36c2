// Package otlp pushes a broker's metrics to an OpenTelemetry collector over gRPC, with the names,
// units and attributes of Apache RocketMQ's BrokerMetricsManager.
//
// Its source is the page that Prometheus scrapes. So a metric is declared once, and nothing is done
// between two pushes. The exporter of OpenTelemetry's SDK does the rest.
package otlp

import (
	"bytes"
	"context"
	"errors"
	"io"
	"log/slog"
	"slices"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlpmetric/otlpmetricgrpc"
	"go.opentelemetry.io/otel/sdk/instrumentation"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	"go.opentelemetry.io/otel/sdk/resource"

	"peregrine/internal/loop"
)

// Options describe what is pushed, and where.
type Options struct {
	URL      string // http:// or https://
	Headers  map[string]string
	Interval time.Duration
	Timeout  time.Duration // of one request
	BatchMax int           // series in one request
	Delta    bool          // counters and histograms are pushed as differences
	// Instance tells the replicas of a broker name apart, whose series have the same attributes.
	Instance string
	// Write writes all metrics in the Prometheus text format.
	Write  func(io.Writer) error
	Logger *slog.Logger
}

type pusher struct {
	Options
	exporter *otlpmetricgrpc.Exporter
	resource *resource.Resource
	// since is the time of the last complete push. A series that it lacked has begun later.
	since time.Time
	// pushed has the last totals of each series that the collector has accepted. So with Delta, the
	// first push after an outage includes all that has happened during it.
	pushed map[string]*series
	// warning is the collector's last partial success in this push, and warned that of the previous
	// push.
	warning, warned error
}

// Start pushes in the background until stop. It does not wait for the collector, which may be down.
func Start(o Options) (stop func(), _ error) {
	exporter, err := otlpmetricgrpc.New(context.Background(),
		otlpmetricgrpc.WithEndpointURL(o.URL),
		otlpmetricgrpc.WithHeaders(o.Headers),
		otlpmetricgrpc.WithTimeout(o.Timeout),
		otlpmetricgrpc.WithCompressor("gzip"),
		// The next push is the retry. It has newer values, and nothing piles up meanwhile.
		otlpmetricgrpc.WithRetry(otlpmetricgrpc.RetryConfig{Enabled: false}))
	if err != nil {
		return nil, err
	}
	p := &pusher{Options: o, exporter: exporter, since: time.Now(), pushed: map[string]*series{}}
	p.resource = resource.NewSchemaless(attribute.String("service.name", "peregrine"), attribute.String("service.instance.id", o.Instance))
	tasks := loop.NewGroup(context.Background())
	tasks.Go(p.run)
	return func() {
		tasks.Stop()
		_ = exporter.Shutdown(context.Background()) // it only closes the connection
	}, nil
}

func (p *pusher) run(ctx context.Context) {
	for isFailing := false; loop.Sleep(ctx, p.Interval); {
		err := p.push(ctx)
		switch {
		case ctx.Err() != nil:
		case err != nil && !isFailing:
			p.Logger.Warn("pushing the metrics failed; will retry", "collector", p.URL, "err", err,
				"hint", "check metricsGrpcExporterTarget, which needs http:// for a collector without TLS")
		case err == nil && isFailing:
			p.Logger.Info("pushing the metrics succeeds again", "collector", p.URL)
		}
		isFailing = err != nil
		if p.warning != nil && p.warned == nil {
			p.Logger.Warn("the collector has accepted the metrics with a warning", "collector", p.URL, "err", p.warning)
		}
		p.warned = p.warning
		p.warning = nil
	}
}

// push ends at its first failed request, so that a silent collector costs one timeout.
func (p *pusher) push(ctx context.Context) error {
	// Copy the whole page before sending any of it. The broker cannot change its role while Write
	// runs, and that must not wait for a slow collector.
	var page bytes.Buffer
	if err := p.Write(&page); err != nil {
		return err
	}
	now := time.Now()
	var batch []*series
	for all, err := range parse(page.Bytes(), now) {
		if err != nil {
			return err
		}
		batch = append(batch, all...)
		full := len(batch) - len(batch)%p.BatchMax
		if err := p.send(ctx, batch[:full]); err != nil {
			return err
		}
		batch = batch[full:]
	}
	if err := p.send(ctx, batch); err != nil {
		return err
	}
	p.forgetBefore(now)
	p.since = now
	return nil
}

func (p *pusher) send(ctx context.Context, all []*series) error {
	for batch := range slices.Chunk(all, p.BatchMax) {
		scope := metricdata.ScopeMetrics{Scope: instrumentation.Scope{Name: "broker-meter"}, Metrics: p.metricsOf(batch)}
		request := &metricdata.ResourceMetrics{Resource: p.resource, ScopeMetrics: []metricdata.ScopeMetrics{scope}}
		if err := p.exporter.Export(ctx, request); isPartialSuccess(err) {
			p.warning = err
		} else if err != nil {
			return err
		}
		p.remember(batch)
	}
	return nil
}

// isPartialSuccess reports whether the collector has accepted a request, which must then not be
// repeated. The exporter returns that as an error of a type that it does not export.
func isPartialSuccess(err error) bool {
	var typed interface{ ErrorType() string }
	return errors.As(err, &typed) && typed.ErrorType() == "rejected"
}
