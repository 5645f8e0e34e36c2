package config

import (
	"fmt"
	"net"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf8"
)

// ExporterAddr returns the listen address for metricsExporterType=PROM, or false for other types.
func (c *Config) ExporterAddr() (addr string, ok bool) {
	host := c.MetricsPromExporterHost
	if host == "" {
		host = c.BindAddress
		if c.Advertised.Local && !c.Dev {
			host = c.Advertised.Host
		}
	}
	return net.JoinHostPort(host, strconv.Itoa(c.MetricsPromExporterPort)), c.MetricsExporterType == "PROM"
}

// CollectorURL returns where the metrics are pushed, or "". As in BrokerMetricsManager, a target
// without a scheme uses TLS.
func (c *Config) CollectorURL() string {
	target := c.MetricsGrpcExporterTarget
	switch {
	case c.MetricsExporterType != "OTLP_GRPC" || target == "":
		return ""
	case strings.HasPrefix(target, "http://") || strings.HasPrefix(target, "https://"):
		return target
	}
	return "https://" + target
}

// CollectorHeaders returns those of metricsGrpcExporterHeader by name.
func (c *Config) CollectorHeaders() (headers map[string]string, ok bool) {
	headers = map[string]string{}
	for item := range strings.FieldsFuncSeq(c.MetricsGrpcExporterHeader, func(r rune) bool { return r == ',' }) {
		if isValid, _ := regexp.MatchString(`^ *[\w.-]+ *:[ -~]*$`, item); !isValid {
			return nil, false
		}
		name, value, _ := strings.Cut(item, ":")
		headers[trim(name)] = trim(value)
	}
	return headers, true
}

// builtInLabels are the labels of the rocketmq_ metrics. A duplicate would fail the whole scrape.
const builtInLabels = `cluster node_type node_id topic consumer_group message_type is_system is_retry language version consume_mode
	protocol_type request_code response_code is_long_polling result storage_type storage_medium le aggregation`

// MetricsLabels returns the names and values of metricsLabel, alternating.
func (c *Config) MetricsLabels() (pairs []string, err error) {
	taken := strings.Fields(builtInLabels)
	for item := range strings.FieldsFuncSeq(c.MetricsLabel, func(r rune) bool { return r == ',' }) {
		name, value, ok := strings.Cut(item, ":")
		name = strings.NewReplacer(".", "_", "-", "_").Replace(trim(name))
		if valid, _ := regexp.MatchString(`^[a-zA-Z]\w*$`, name); !ok || !valid || !utf8.ValidString(value) {
			return nil, fmt.Errorf("expected name:value instead of %q", item)
		}
		if slices.Contains(taken, name) {
			return nil, fmt.Errorf("the label %s exists already", name)
		}
		taken, pairs = append(taken, name), append(pairs, name, value)
	}
	return pairs, nil
}

func (l *loader) checkMetrics(c *Config) {
	switch exporter := l.setting("metricsExporterType", c); {
	case c.MetricsExporterType == "LOG":
		l.warn(exporter, "not implemented, so no metrics are pushed or logged; set it to PROM or OTLP_GRPC")
	case c.MetricsExporterType != "OTLP_GRPC":
	case c.MetricsGrpcExporterTarget == "":
		l.warn(exporter, "no metrics are pushed without metricsGrpcExporterTarget")
	default:
		if target, err := url.Parse(c.CollectorURL()); err != nil || !validHost(target.Hostname()) {
			l.failKey("metricsGrpcExporterTarget", c, "expected http://HOST:PORT, https://HOST:PORT or HOST:PORT")
		}
		if _, ok := c.CollectorHeaders(); !ok {
			l.failKey("metricsGrpcExporterHeader", c, "expected name:value, separated by commas, in printable ASCII")
		}
	}
	if c.MetricsPromExporterHost != "" && !validHost(c.MetricsPromExporterHost) {
		l.failKey("metricsPromExporterHost", c, "expected an IP address or a host name")
	}
	if _, err := c.MetricsLabels(); err != nil {
		l.reject("metricsLabel", c, err.Error())
	}
}
