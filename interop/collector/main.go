// Command collector runs the OTLP receiver of the OpenTelemetry Collector on the address in its
// argument. It prints "ready", and then one line of JSON for each data point that it gets.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"os"
	"strings"

	"go.opentelemetry.io/collector/client"
	"go.opentelemetry.io/collector/component/componenttest"
	"go.opentelemetry.io/collector/confmap"
	"go.opentelemetry.io/collector/consumer"
	"go.opentelemetry.io/collector/pdata/pcommon"
	"go.opentelemetry.io/collector/pdata/pmetric"
	"go.opentelemetry.io/collector/receiver/otlpreceiver"
	"go.opentelemetry.io/collector/receiver/receivertest"
)

type point struct {
	Sender     string // the header x-sender of the request
	Name, Unit string
	Type       string
	Attributes map[string]any
	Value      float64 // the count, for a histogram
}

func main() {
	factory := otlpreceiver.NewFactory()
	config := factory.CreateDefaultConfig()
	grpc := map[string]any{"endpoint": os.Args[1], "include_metadata": true}
	check(confmap.NewFromStringMap(map[string]any{"protocols": map[string]any{"grpc": grpc}}).Unmarshal(config))
	next, err := consumer.NewMetrics(printAll)
	check(err)
	receiver, err := factory.CreateMetrics(context.Background(), receivertest.NewNopSettings(factory.Type()), config, next)
	check(err)
	check(receiver.Start(context.Background(), componenttest.NewNopHost()))
	fmt.Println("ready")
	select {}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func printAll(ctx context.Context, all pmetric.Metrics) error {
	sender := strings.Join(client.FromContext(ctx).Metadata.Get("x-sender"), ",")
	for _, resource := range all.ResourceMetrics().All() {
		for _, scope := range resource.ScopeMetrics().All() {
			for _, m := range scope.Metrics().All() {
				printMetric(sender, m)
			}
		}
	}
	return nil
}

func printMetric(sender string, m pmetric.Metric) {
	printPoint := func(attributes pcommon.Map, value float64) {
		line, err := json.Marshal(point{sender, m.Name(), m.Unit(), m.Type().String(), attributes.AsRaw(), value})
		check(err)
		fmt.Println(string(line))
	}
	numbers := pmetric.NewNumberDataPointSlice()
	switch m.Type() {
	case pmetric.MetricTypeGauge:
		numbers = m.Gauge().DataPoints()
	case pmetric.MetricTypeSum:
		numbers = m.Sum().DataPoints()
	case pmetric.MetricTypeHistogram:
		for _, p := range m.Histogram().DataPoints().All() {
			printPoint(p.Attributes(), float64(p.Count()))
		}
	}
	for _, p := range numbers.All() {
		printPoint(p.Attributes(), p.DoubleValue()+float64(p.IntValue()))
	}
}
