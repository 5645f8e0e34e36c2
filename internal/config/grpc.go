package config

import "strings"

// GRPCConfig holds the keys of Apache RocketMQ's ProxyConfig that decide what gRPC clients see.
// They are read from broker.conf and from rmq-proxy.json.
type GRPCConfig struct {
	EnableTopicMessageTypeCheck  bool  `key:"enableTopicMessageTypeCheck" default:"true" reload:"yes" doc:"gRPC sends must match the topic's message.type"`
	GRPCMaxMessageSize           int   `key:"peregrine.grpcMaxMessageSize" default:"0" unit:"bytes" clamp:"0.." reload:"yes" traits:"proxy|producer" doc:"the proxy's maxMessageSize, for gRPC; 0 = only the broker's"`
	MaxUserPropertySize          int   `key:"maxUserPropertySize" default:"16384" unit:"bytes" range:"0..32767" reload:"yes" traits:"proxy|producer" doc:"gRPC: size of the user properties, tag and keys of a message"`
	UserPropertyMaxNum           int   `key:"userPropertyMaxNum" default:"128" range:"0..1024" traits:"proxy|producer" doc:"gRPC: user properties of a message"`
	MaxMessageGroupSize          int   `key:"maxMessageGroupSize" default:"64" unit:"bytes" range:"0.." reload:"yes" traits:"proxy|producer" doc:"gRPC: a message group must be shorter than this; 0 = no limit"`
	MaxDelayTimeMills            int64 `key:"maxDelayTimeMills" default:"86400000" unit:"ms" range:"0.." reload:"yes" doc:"gRPC: longest delay, within timerMaxDelaySec; 0 = only that limit"`
	MaxTransactionRecoverySecond int64 `key:"maxTransactionRecoverySecond" default:"3600" unit:"s" range:"0.." reload:"yes" doc:"gRPC: longest delay of a transaction's first check; 0 = no limit"`

	GrpcClientProducerMaxAttempts          int   `key:"grpcClientProducerMaxAttempts" default:"3" range:"1.." reload:"yes" traits:"tuning|proxy|producer" doc:"attempts of a gRPC producer for each send"`
	GrpcClientProducerBackoffInitialMillis int64 `key:"grpcClientProducerBackoffInitialMillis" default:"10" unit:"ms" range:"0..31622400000" reload:"yes" traits:"tuning|proxy|producer" doc:"a throttled gRPC producer's first pause"`
	GrpcClientProducerBackoffMaxMillis     int64 `key:"grpcClientProducerBackoffMaxMillis" default:"1000" unit:"ms" range:"0..31622400000" reload:"yes" traits:"tuning|proxy|producer" doc:"a throttled gRPC producer's longest pause"`
	GrpcClientProducerBackoffMultiplier    int   `key:"grpcClientProducerBackoffMultiplier" default:"2" range:"1.." reload:"yes" traits:"tuning|proxy|producer" doc:"factor by which a throttled gRPC producer's pauses grow"`

	GrpcClientConsumerMinLongPollingTimeoutMillis int64 `key:"grpcClientConsumerMinLongPollingTimeoutMillis" default:"5000" unit:"ms" range:"0..120000" reload:"yes" traits:"tuning" doc:"gRPC: shortest long poll"`
	GrpcClientConsumerMaxLongPollingTimeoutMillis int64 `key:"grpcClientConsumerMaxLongPollingTimeoutMillis" default:"20000" unit:"ms" range:"1..120000" reload:"yes" traits:"tuning" doc:"gRPC: longest long poll"`
	GrpcClientConsumerLongPollingBatchSize        int   `key:"grpcClientConsumerLongPollingBatchSize" default:"32" range:"1..32" reload:"yes" traits:"tuning" doc:"messages that a gRPC push consumer asks for at once"`

	MinInvisibleTimeMillsForRecv int64 `key:"minInvisibleTimeMillsForRecv" default:"10000" unit:"ms" range:"0..31622400000" reload:"yes" doc:"gRPC: shortest invisible time of a receive"`
	MaxInvisibleTimeMills        int64 `key:"maxInvisibleTimeMills" default:"43200000" unit:"ms" range:"0..31622400000" reload:"yes" doc:"gRPC: longest invisible time; 0 = 366 days"`
	EnableProxyAutoRenew         bool  `key:"enableProxyAutoRenew" default:"true" reload:"yes" doc:"the messages of a gRPC push consumer stay invisible while it is connected"`
	DefaultInvisibleTimeMills    int64 `key:"defaultInvisibleTimeMills" default:"60000" unit:"ms" range:"1..31622400000" reload:"yes" doc:"gRPC push consumers: invisible time before each renewal"`
	RenewMaxTimeMillis           int64 `key:"renewMaxTimeMillis" default:"10800000" unit:"ms" range:"0..31622400000" reload:"yes" doc:"gRPC push consumers: a message is renewed for at most this long"`

	MetricCollectorMode    string `key:"metricCollectorMode" default:"off" reload:"yes" traits:"tuning" doc:"on tells gRPC clients to export their metrics to metricCollectorAddress"`
	MetricCollectorAddress string `key:"metricCollectorAddress" default:"" reload:"yes" doc:"HOST:PORT of an OpenTelemetry collector"`
}

// GRPCBodyBytesMax returns the size of the largest body that a gRPC producer may send.
func (c *Config) GRPCBodyBytesMax() int {
	if c.GRPCMaxMessageSize == 0 {
		return c.MaxMessageSize
	}
	return min(c.GRPCMaxMessageSize, c.MaxMessageSize)
}

// MetricCollector returns the host:port to which gRPC clients export their metrics, or "".
func (c *Config) MetricCollector() string {
	if !strings.EqualFold(c.MetricCollectorMode, "on") {
		return ""
	}
	return c.MetricCollectorAddress
}

func (l *loader) checkGRPC(c *Config) {
	if c.MetricCollectorAddress != "" && !isHostAndPort(c.MetricCollectorAddress) {
		l.reject("metricCollectorAddress", c, "expected HOST:PORT")
	}
	if !strings.EqualFold(c.MetricCollectorMode, Off) && c.MetricCollector() == "" {
		l.reject("metricCollectorMode", c, "expected off, or on with a metricCollectorAddress; the gRPC port collects no metrics")
	}
	if s, set := l.settings["maxDelayTimeMills"]; set && c.MaxDelayTimeMills/1000 > int64(c.TimerMaxDelaySec) {
		l.warn(s, "timerMaxDelaySec is shorter, and applies too; raise that key to allow this delay")
	}
}

// DefaultMessageGroupBytes is the default of maxMessageGroupSize.
const DefaultMessageGroupBytes = 64
