package config

// BrokerConfig holds the applicable keys of Apache RocketMQ's BrokerConfig and BrokerIdentity.
type BrokerConfig struct {
	BrokerClusterName string `key:"brokerClusterName" default:"DefaultCluster" important:"yes" traits:"name|replica" doc:"cluster this broker belongs to"`
	BrokerName        string `key:"brokerName" default:"" important:"yes" traits:"name|replica" doc:"name of the broker group; empty = host name. Set it if the host name can change, as in containers"`
	BrokerId          int64  `key:"brokerId" default:"0" range:"-1.." important:"yes" doc:"0 for a master, above 0 for a slave; in controller mode the controller assigns it"`
	BrokerIP1         string `key:"brokerIP1" default:"" reload:"yes" important:"yes" traits:"network" doc:"host advertised to clients; empty = address of the default route"`
	BrokerIP2         string `key:"brokerIP2" default:"" traits:"network" doc:"host advertised to slaves; empty = brokerIP1, or the local address if brokerIP1 is on no interface"`
	BrokerPermission  int    `key:"brokerPermission" default:"6" range:"0..7" reload:"yes" doc:"what clients may do on this broker: 4 read, 2 write, 6 both, 0 nothing"`
	NamesrvAddr       string `key:"namesrvAddr" default:"" reload:"yes" important:"yes" traits:"network|proxy" doc:"name servers to register with, separated by semicolons"`

	AutoCreateTopicEnable              bool   `key:"autoCreateTopicEnable" default:"true" reload:"yes" important:"yes" doc:"create unknown topics on the first send"`
	AutoCreateSubscriptionGroup        bool   `key:"autoCreateSubscriptionGroup" default:"true" reload:"yes" important:"yes" doc:"create unknown groups on first use"`
	DefaultTopicQueueNums              int    `key:"defaultTopicQueueNums" default:"8" range:"1..65535" doc:"maximum number of queues of an auto-created topic"`
	ClusterTopicEnable                 bool   `key:"clusterTopicEnable" default:"true" doc:"create a system topic named after the cluster"`
	BrokerTopicEnable                  bool   `key:"brokerTopicEnable" default:"true" doc:"create a system topic named after the broker"`
	TraceTopicEnable                   bool   `key:"traceTopicEnable" default:"false" important:"yes" doc:"create the message trace topic"`
	MsgTraceTopicName                  string `key:"msgTraceTopicName" default:"RMQ_SYS_TRACE_TOPIC" important:"yes" doc:"name of the message trace topic"`
	EnableMixedMessageType             bool   `key:"enableMixedMessageType" default:"false" reload:"yes" doc:"allow topics with message.type=MIXED"`
	EnableCreateSysGroup               bool   `key:"enableCreateSysGroup" default:"true" doc:"create system groups on first use"`
	ValidateSystemTopicWhenUpdateTopic bool   `key:"validateSystemTopicWhenUpdateTopic" default:"true" reload:"yes" doc:"reject admin changes to system topics"`
	ClearRetryTopicWhenDeleteTopic     bool   `key:"clearRetryTopicWhenDeleteTopic" default:"true" doc:"deleting a topic deletes its POP retry topics"`

	TraceOn          bool   `key:"traceOn" default:"true" reload:"yes" traits:"tuning" doc:"advertise message tracing to producers"`
	RegionId         string `key:"regionId" default:"DefaultRegion" doc:"region reported in send responses"`
	EnableDetailStat bool   `key:"enableDetailStat" default:"true" reload:"yes" pending:"consumer statistics" traits:"tuning" doc:"statistics per topic and group"`

	MetricsExporterType               string `key:"metricsExporterType" default:"DISABLE" values:"DISABLE|PROM|OTLP_GRPC|LOG" traits:"tuning" doc:"PROM opens a Prometheus port, OTLP_GRPC pushes, LOG only warns"`
	MetricsPromExporterHost           string `key:"metricsPromExporterHost" default:"" doc:"address of the Prometheus port; empty = the advertised host if it is local, or else bindAddress"`
	MetricsPromExporterPort           int    `key:"metricsPromExporterPort" default:"5557" range:"0..65535" traits:"tuning" doc:"port for metricsExporterType=PROM"`
	MetricsGrpcExporterTarget         string `key:"metricsGrpcExporterTarget" default:"" doc:"collector for OTLP_GRPC: http://HOST:PORT, or with TLS https://HOST:PORT or HOST:PORT"`
	MetricsGrpcExporterHeader         string `key:"metricsGrpcExporterHeader" default:"" doc:"headers sent to the OTLP collector: name:value, separated by commas"`
	MetricGrpcExporterIntervalInMills int64  `key:"metricGrpcExporterIntervalInMills" default:"60000" unit:"ms" range:"100..86400000" traits:"tuning" doc:"interval between OTLP pushes"`
	MetricGrpcExporterTimeOutInMills  int64  `key:"metricGrpcExporterTimeOutInMills" default:"3000" unit:"ms" range:"1..3600000" traits:"tuning" doc:"timeout of a request to the OTLP collector"`
	MetricsExportBatchMaxDataPoints   int    `key:"metricsExportBatchMaxDataPoints" default:"1000" range:"1..1000000" traits:"tuning" doc:"most time series in one request to the OTLP collector"`
	MetricsInDelta                    bool   `key:"metricsInDelta" default:"false" traits:"tuning" doc:"push counters and histograms as differences, and not as totals"`
	MetricsLabel                      string `key:"metricsLabel" default:"" doc:"labels added to every rocketmq_ metric: name:value, separated by commas"`
	MetricsOtelCardinalityLimit       int    `key:"metricsOtelCardinalityLimit" default:"50000" range:"1..1000000" reload:"yes" traits:"tuning" doc:"most series of one metric with topic or group labels"`

	ChannelExpiredTimeout          int64 `key:"channelExpiredTimeout" default:"120000" unit:"ms" range:"1000..86400000" traits:"tuning" doc:"time without a heartbeat before a client loses its groups and messages"`
	SubscriptionExpiredTimeout     int64 `key:"subscriptionExpiredTimeout" default:"600000" unit:"ms" range:"1000..2592000000" pending:"consumer statistics" traits:"tuning" doc:"lifetime of unrenewed subscriptions"`
	NotifyConsumerIdsChangedEnable bool  `key:"notifyConsumerIdsChangedEnable" default:"true" reload:"yes" traits:"tuning" doc:"notify a group when its membership changes"`
	RealTimeNotifyConsumerChange   bool  `key:"realTimeNotifyConsumerChange" default:"true" reload:"yes" traits:"tuning" doc:"notify a group at once, or within 1 s if it has over 8 members, instead of periodically"`
	RejectPullConsumerEnable       bool  `key:"rejectPullConsumerEnable" default:"false" reload:"yes" doc:"reject pull consumers"`
	EnableRegisterProducer         bool  `key:"enableRegisterProducer" default:"true" doc:"track connected producers"`

	LongPollingEnable                  bool  `key:"longPollingEnable" default:"true" reload:"yes" traits:"tuning" doc:"hold pulls until a message arrives"`
	ShortPollingTimeMills              int64 `key:"shortPollingTimeMills" default:"1000" unit:"ms" range:"1..120000" reload:"yes" traits:"tuning" doc:"time to hold a pull when long polling is disabled"`
	LitePullMessageEnable              bool  `key:"litePullMessageEnable" default:"true" reload:"yes" doc:"serve lite pull consumers (LITE_PULL_MESSAGE)"`
	FlushConsumerOffsetInterval        int64 `key:"flushConsumerOffsetInterval" default:"5000" unit:"ms" range:"10..3600000" doc:"interval between writes of the tables' JSON files"`
	ConsumerOffsetUpdateVersionStep    int64 `key:"consumerOffsetUpdateVersionStep" default:"500" range:"1.." traits:"tuning" doc:"offset commits after which the offset table's dataVersion rises"`
	UseServerSideResetOffset           bool  `key:"useServerSideResetOffset" default:"true" reload:"yes" doc:"reset offsets on the broker and return them with the next pull"`
	StoreReplyMessageEnable            bool  `key:"storeReplyMessageEnable" default:"true" reload:"yes" doc:"store reply messages as well as forwarding them"`
	ConsumerFallbehindThreshold        int64 `key:"consumerFallbehindThreshold" default:"17179869184" unit:"bytes" range:"0.." reload:"yes" pending:"slow groups" doc:"lag limit of a group"`
	DisableConsumeIfConsumerReadSlowly bool  `key:"disableConsumeIfConsumerReadSlowly" default:"false" reload:"yes" pending:"slow groups" doc:"disable consumption for slow groups"`

	BrokerFastFailureEnable         bool  `key:"brokerFastFailureEnable" default:"true" reload:"yes" pending:"queue timeouts" traits:"tuning" doc:"reject requests that have been queued too long"`
	WaitTimeMillsInSendQueue        int64 `key:"waitTimeMillsInSendQueue" default:"200" unit:"ms" range:"1..3600000" reload:"yes" pending:"queue timeouts" traits:"tuning" doc:"send queue timeout"`
	WaitTimeMillsInPullQueue        int64 `key:"waitTimeMillsInPullQueue" default:"5000" unit:"ms" range:"1..3600000" reload:"yes" pending:"queue timeouts" traits:"tuning" doc:"pull queue timeout"`
	WaitTimeMillsInLitePullQueue    int64 `key:"waitTimeMillsInLitePullQueue" default:"5000" unit:"ms" range:"1..3600000" reload:"yes" pending:"queue timeouts" traits:"tuning" doc:"lite pull queue timeout"`
	WaitTimeMillsInHeartbeatQueue   int64 `key:"waitTimeMillsInHeartbeatQueue" default:"31000" unit:"ms" range:"1..3600000" reload:"yes" pending:"queue timeouts" traits:"tuning" doc:"heartbeat queue timeout"`
	WaitTimeMillsInAdminBrokerQueue int64 `key:"waitTimeMillsInAdminBrokerQueue" default:"5000" unit:"ms" range:"1..3600000" reload:"yes" traits:"tuning" doc:"longest wait of an admin change without a deadline"`
	StartAcceptSendRequestTimeStamp int64 `key:"startAcceptSendRequestTimeStamp" default:"0" unit:"epoch ms" range:"0.." reload:"yes" doc:"reject sends before this time"`

	EnablePropertyFilter       bool `key:"enablePropertyFilter" default:"false" reload:"yes" doc:"allow SQL92 filters in pulls; POP and gRPC always allow them"`
	FilterSupportRetry         bool `key:"filterSupportRetry" default:"false" reload:"yes" doc:"an SQL92 pull of a retry topic uses the group's filter for each message's original topic"`
	EnableCalcFilterBitMap     bool `key:"enableCalcFilterBitMap" default:"false" reload:"yes" pending:"filter bitmaps" traits:"tuning" doc:"evaluate filters at dispatch"`
	ExpectConsumerNumUseFilter int  `key:"expectConsumerNumUseFilter" default:"32" range:"1..1000000" pending:"filter bitmaps" traits:"tuning" doc:"number of consumers the Bloom filter is sized for"`
	MaxErrorRateOfBloomFilter  int  `key:"maxErrorRateOfBloomFilter" default:"20" unit:"%" range:"1..99" pending:"filter bitmaps" traits:"tuning" doc:"false positive rate of the Bloom filter"`

	RejectTransactionMessage   bool  `key:"rejectTransactionMessage" default:"false" reload:"yes" important:"yes" doc:"reject transactional messages"`
	TransactionTimeOut         int64 `key:"transactionTimeOut" default:"6000" unit:"ms" range:"1..2592000000" reload:"yes" important:"yes" doc:"minimum age of a half message at its first check"`
	TransactionCheckMax        int   `key:"transactionCheckMax" default:"auto" range:"0..2147483647" reload:"yes" important:"yes" doc:"checks before a half message is discarded; auto = keep asking"`
	TransactionCheckInterval   int64 `key:"transactionCheckInterval" default:"30000" unit:"ms" range:"100..86400000" reload:"yes" important:"yes" doc:"interval between rounds of transaction checks"`
	TransactionOpMsgMaxSize    int   `key:"transactionOpMsgMaxSize" default:"4096" unit:"bytes" range:"64..4194304" traits:"tuning" doc:"size at which a batched op message is written"`
	TransactionOpBatchInterval int   `key:"transactionOpBatchInterval" default:"3000" unit:"ms" range:"1..3600000" doc:"age at which a batched op message is written"`
	RecallMessageEnable        bool  `key:"recallMessageEnable" default:"false" reload:"yes" doc:"timer messages may be recalled"`

	AllowRecallWhenBrokerNotWriteable bool `key:"allowRecallWhenBrokerNotWriteable" default:"true" reload:"yes" doc:"recall also works while brokerPermission forbids writes"`

	DefaultMessageRequestMode          string `key:"defaultMessageRequestMode" default:"PULL" values:"PULL|POP" reload:"yes" doc:"whether consumers with broker-assigned queues pull or pop"`
	ServerLoadBalancerEnable           bool   `key:"serverLoadBalancerEnable" default:"true" reload:"yes" traits:"tuning" doc:"false gives all queues to each consumer that asks the broker for an assignment"`
	DefaultPopShareQueueNum            int    `key:"defaultPopShareQueueNum" default:"-1" range:"-1..2147483647" reload:"yes" doc:"a POP consumer also pops this many others' queues; 0 or less = all"`
	EnableRetryTopicV2                 bool   `key:"enableRetryTopicV2" default:"false" reload:"yes" doc:"POP retries go to %RETRY%group+topic, not group_topic; default true with listingsNeedUser"`
	UseSeparateRetryQueue              bool   `key:"useSeparateRetryQueue" default:"false" reload:"yes" doc:"a POP retry keeps its queue id, and so its priority"`
	PopFromRetryProbability            int    `key:"popFromRetryProbability" default:"20" unit:"%" range:"0..100" reload:"yes" traits:"tuning" doc:"share of pops that read retries first"`
	PopFromRetryProbabilityForPriority int    `key:"popFromRetryProbabilityForPriority" default:"0" unit:"%" range:"0..100" reload:"yes" traits:"tuning" doc:"share of pops that read retries first in priority topics"`
	PriorityOrderAsc                   bool   `key:"priorityOrderAsc" default:"true" reload:"yes" doc:"a higher number is a higher priority"`
	InitPopOffsetByCheckMsgInMem       bool   `key:"initPopOffsetByCheckMsgInMem" default:"true" reload:"yes" doc:"a new POP group starts at a queue's first message if it is still in memory"`
	PopPollingSize                     int    `key:"popPollingSize" default:"1024" range:"0..2147483647" reload:"yes" traits:"tuning" doc:"most waiting (long-polling) POP requests per group, topic and queue"`
	MaxPopPollingSize                  int64  `key:"maxPopPollingSize" default:"100000" range:"0.." reload:"yes" traits:"tuning" doc:"most waiting (long-polling) POP requests in total"`
	EnablePopMessageThreshold          bool   `key:"enablePopMessageThreshold" default:"false" reload:"yes" doc:"apply popInflightMessageThreshold"`
	PopInflightMessageThreshold        int64  `key:"popInflightMessageThreshold" default:"10000" range:"0.." reload:"yes" doc:"unacknowledged messages of a group above which a queue is not popped"`

	RegisterNameServerPeriod   int64  `key:"registerNameServerPeriod" default:"30000" unit:"ms" range:"10000..60000" traits:"tuning" doc:"interval between registrations with the name servers"`
	RegisterBrokerTimeoutMills int    `key:"registerBrokerTimeoutMills" default:"24000" unit:"ms" range:"100..600000" reload:"yes" traits:"tuning" doc:"timeout of a registration with a name server"`
	EnableSingleTopicRegister  bool   `key:"enableSingleTopicRegister" default:"false" traits:"tuning" doc:"always register all topics, as deleteTopicWithBrokerRegistration requires"`
	ConfigBlackList            string `key:"configBlackList" default:"configBlackList;brokerConfigPath" doc:"keys that UPDATE_BROKER_CONFIG may not change, separated by semicolons"`

	EnableSlaveActingMaster         bool   `key:"enableSlaveActingMaster" default:"false" only:"false" why:"acting" doc:"let a slave stand in for a failed master"`
	EnableRemoteEscape              bool   `key:"enableRemoteEscape" default:"false" pending:"forwarding to other brokers" doc:"forward messages that this broker cannot store"`
	ConfigManagerVersion            string `key:"configManagerVersion" default:"v1" doc:"v2 = Apache kept the tables in config/rdb; they are taken over into JSON files"`
	FetchNamesrvAddrByAddressServer bool   `key:"fetchNamesrvAddrByAddressServer" default:"false" important:"yes" traits:"network|proxy" doc:"without namesrvAddr, get the name servers from an address server"`
	FetchNamesrvAddrInterval        int64  `key:"fetchNamesrvAddrInterval" default:"10000" unit:"ms" range:"100..86400000" traits:"tuning|proxy" doc:"how often the address server is asked"`
	RmqAddressServerDomain          string `key:"rmqAddressServerDomain" default:"jmenv.tbsite.net" traits:"proxy" doc:"host of the address server, with a port unless that is 8080; also -Drocketmq.namesrv.domain"`
	RmqAddressServerSubGroup        string `key:"rmqAddressServerSubGroup" default:"nsaddr" traits:"proxy" doc:"path on the address server after /rocketmq/; also -Drocketmq.namesrv.domain.subgroup"`
	FetchNameSrvAddrByDnsLookup     bool   `key:"fetchNameSrvAddrByDnsLookup" default:"false" important:"yes" doc:"register with every IP address of the host names in namesrvAddr"`
}
