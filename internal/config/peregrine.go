package config

import (
	"errors"
	"net/netip"
	"strings"
)

// PeregrineConfig holds the keys specific to peregrine. Where 0 means automatic, the package that
// uses the key derives a value from the machine and logs it.
type PeregrineConfig struct {
	Hosts         string `key:"peregrine.hosts" default:"" traits:"network" doc:"the machines of a cluster, as in mq0,mq1,mq2; this sets the keys for name servers and controllers; same as --hosts"`
	HTTP          string `key:"peregrine.http" default:"127.0.0.1:10920" important:"yes" traits:"namesrv|proxy" doc:"web console, metrics, health and profiles: HOST:PORT, PORT or off"`
	NamesrvListen string `key:"peregrine.namesrvListen" default:"9876" important:"yes" doc:"embedded name server: HOST:PORT, PORT or off; off by default if namesrvAddr lists only others"`
	GRPCListen    string `key:"peregrine.grpcListen" default:"8081" important:"yes" traits:"proxy" doc:"gRPC port for the RocketMQ 5 SDKs: HOST:PORT, PORT or off"`
	GRPCAdvertise string `key:"peregrine.grpcAdvertise" default:"" traits:"network" doc:"HOST:PORT of the gRPC port in the routes of a cluster; default: the advertised host"`
	Advertise     string `key:"peregrine.advertise" default:"" reload:"yes" important:"yes" traits:"network|proxy" doc:"HOST or HOST:PORT advertised to clients, for example with NAT; same as --advertise"`

	EventLoops        int   `key:"peregrine.eventLoops" default:"0" range:"0..256" important:"yes" traits:"namesrv|proxy" doc:"threads that serve connections; 0 = half the CPUs"`
	ReputShards       int   `key:"peregrine.reputShards" default:"0" range:"0..64" important:"yes" doc:"goroutines that write ConsumeQueues; 0 = automatic"`
	StallThresholdMs  int   `key:"peregrine.stallThresholdMs" default:"10" unit:"ms" range:"2..60000" doc:"a wait of clients that is longer than this goes into the record that peregrine stalls shows"`
	ControlWorkers    int   `key:"peregrine.controlWorkers" default:"0" range:"0..256" doc:"goroutines for heartbeats, offsets and admin, and as many for lookups of messages; 0 = automatic"`
	ColdReaders       int   `key:"peregrine.coldReaders" default:"0" range:"0..256" doc:"goroutines that copy and filter messages for pulls, for old and for recent messages each; 0 = automatic"`
	MaxConnections    int   `key:"peregrine.maxConnections" default:"0" range:"0..10000000" traits:"namesrv|proxy" doc:"maximum open connections; 0 = from the descriptor and memory limits"`
	OutboundSoftBytes int64 `key:"peregrine.outboundSoftBytes" default:"1048576" unit:"bytes" range:"4096..1073741824" traits:"proxy" doc:"unsent bytes on a connection above which its pulls wait"`
	OutboundHardBytes int64 `key:"peregrine.outboundHardBytes" default:"8388608" unit:"bytes" range:"4096..1073741824" traits:"proxy" doc:"unsent bytes on a connection above which it is closed"`

	ConsoleMessages string `key:"peregrine.consoleMessages" default:"local" values:"local|all|off" doc:"who may read messages in the web console: this machine, all who reach peregrine.http, or off"`

	RemotingListenPort int    `key:"remotingListenPort" default:"0" range:"0..65535" traits:"proxy" doc:"like the port of Apache's proxy: Remoting and gRPC clients reach all brokers through it; 0 = off"`
	RemotingAccessAddr string `key:"remotingAccessAddr" default:"" traits:"network|proxy" doc:"HOST or HOST:PORT that clients of remotingListenPort get in routes; default: the advertised host"`
	ForwardAllow       string `key:"peregrine.forwardAllow" default:"" traits:"network" doc:"comma-separated addresses or CIDR ranges of the nodes that may forward client requests to this broker; default: any"`

	TrustedProxies string `key:"peregrine.trustedProxies" default:"" traits:"network|namesrv|proxy" doc:"comma-separated addresses or CIDR ranges of load balancers whose PROXY protocol headers are trusted"`

	ListingsNeedUser bool   `key:"peregrine.listingsNeedUser" default:"false" traits:"namesrv|proxy" doc:"isolate tenants: listing all topics needs a user, and a user gets only a share of each limit; needs ACL"`
	HTTPHosts        string `key:"peregrine.httpHosts" default:"" traits:"namesrv|proxy" doc:"comma-separated host names, besides localhost, that an HTTP port on a loopback address answers to"`

	Dev                 bool   `key:"peregrine.dev" default:"false" doc:"development mode: loopback, small files, topics of any type on first use; same as --dev"`
	LogFormat           string `key:"peregrine.logFormat" default:"text" values:"text|json" traits:"namesrv|proxy" doc:"format of the log: key=value pairs, or one JSON object per line"`
	LogDebug            bool   `key:"peregrine.logDebug" default:"false" traits:"namesrv|proxy" doc:"log per-request decisions, such as the start offset of a new group"`
	ReleaseLocksOnClose bool   `key:"peregrine.releaseLocksOnClose" default:"false" doc:"free queue locks when their connection closes; after a TCP reset, two consumers may then share a queue"`

	DispatchLagMaxBytes int64 `key:"peregrine.dispatchLagMaxBytes" default:"1073741824" unit:"bytes" range:"1048576..1099511627776" doc:"reject sends if more than this is not yet in ConsumeQueues"`
	DispatchLagMaxMs    int64 `key:"peregrine.dispatchLagMaxMs" default:"3000" unit:"ms" range:"10..3600000" doc:"reject sends if building the ConsumeQueues is further behind than this"`
	UnflushedMaxBytes   int64 `key:"peregrine.unflushedMaxBytes" default:"0" unit:"bytes" range:"0..1099511627776" doc:"unflushed bytes above which sends are rejected; 0 = automatic"`
	HotUnitsMaxBytes    int64 `key:"peregrine.hotUnitsMaxBytes" default:"33554432" unit:"bytes" range:"1048576..17179869184" doc:"memory for the newest ConsumeQueue entries of all queues"`
	HotWindowMaxBytes   int64 `key:"peregrine.hotWindowMaxBytes" default:"0" unit:"bytes" range:"0..1099511627776" doc:"how much of the commit log's end is expected in memory; 0 = automatic"`
	DrainMs             int64 `key:"peregrine.drainMs" default:"5000" unit:"ms" range:"0..600000" traits:"namesrv|proxy" doc:"time allowed for in-flight requests at shutdown"`
	GraceMs             int64 `key:"peregrine.graceMs" default:"45000" unit:"ms" range:"0..3600000" traits:"proxy" doc:"in controller mode, how long a stopping or drained node waits for its clients to move"`

	DiagnosisWindowMs int64 `key:"peregrine.diagnosisWindowMs" default:"60000" unit:"ms" range:"100..86400000" reload:"yes" doc:"how long a group must be stuck before 'group why' names a cause"`

	Tier             string `key:"peregrine.tier" default:"" important:"yes" traits:"data|replica" doc:"tiered storage: directory or s3://BUCKET/PREFIX that keeps a copy of the commit log and older messages"`
	TierEndpoint     string `key:"peregrine.tierEndpoint" default:"" doc:"URL of the S3 service, such as http://HOST:PORT; default: Amazon S3"`
	TierRegion       string `key:"peregrine.tierRegion" default:"" doc:"region of the bucket; default: AWS_REGION for Amazon S3, or else ask the service"`
	TierAddressing   string `key:"peregrine.tierAddressing" default:"auto" values:"auto|host|path" doc:"where requests to S3 name the bucket; auto: by the endpoint's domain"`
	TierReservedTime int64  `key:"peregrine.tierReservedTime" default:"72" unit:"h" range:"1..2097152" doc:"how long tiered storage keeps messages, unless their topic has reserve.time"`
	TierIntervalMs   int64  `key:"peregrine.tierIntervalMs" default:"60000" unit:"ms" range:"10..3600000" doc:"interval between uploads of the newest messages and the state files"`
	TierCompression  string `key:"peregrine.tierCompression" default:"none" values:"none|zstd" doc:"compression of the messages in tiered storage"`

	TimerHandOver bool `key:"peregrine.timerHandOver" default:"false" reload:"yes" doc:"at shutdown, rewrite the pending timer messages so that Apache RocketMQ can take over the store"`
}

// TrustedProxyPrefixes parses TrustedProxies.
func (c *PeregrineConfig) TrustedProxyPrefixes() ([]netip.Prefix, error) {
	return parsePrefixes(c.TrustedProxies)
}

// ForwardAllowPrefixes parses ForwardAllow.
func (c *PeregrineConfig) ForwardAllowPrefixes() ([]netip.Prefix, error) {
	return parsePrefixes(c.ForwardAllow)
}

func parsePrefixes(list string) (prefixes []netip.Prefix, err error) {
	for item := range strings.FieldsFuncSeq(list, separatesAddresses) {
		prefix, err := netip.ParsePrefix(item)
		if addr, addrErr := netip.ParseAddr(item); addrErr == nil {
			prefix, err = addr.Prefix(addr.BitLen())
		}
		if err != nil {
			return nil, errors.New("expected IP addresses or CIDR ranges, for example 10.0.0.0/8,192.0.2.7")
		}
		prefixes = append(prefixes, prefix)
	}
	return prefixes, nil
}

func separatesAddresses(r rune) bool { return r == ',' || r == ';' || r == ' ' }
