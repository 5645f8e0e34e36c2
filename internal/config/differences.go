package config

import "strings"

// difference describes keys that change what a client of Apache RocketMQ sees, and that have no
// effect here. keys is separated by spaces. NAME=VALUE means that with this value Apache behaves
// like peregrine; any other gets a warning at the start, which says what happens instead.
type difference struct{ keys, instead string }

// warnOfDifference warns of s if a table says that clients can notice it being ignored.
func (l *loader) warnOfDifference(table []difference, s Setting) (warned bool) {
	for _, d := range table {
		for key := range strings.FieldsSeq(d.keys) {
			name, same, hasSame := strings.Cut(key, "=")
			if name != s.Key || (hasSame && strings.EqualFold(s.Value, same)) {
				continue
			}
			// Hide the value in the warning, because it may be a secret.
			l.warn(s.withoutValue(), "ignored: "+d.instead)
			return true
		}
	}
	return false
}

// brokerDifferences are those of broker.conf.
var brokerDifferences = []difference{
	{"popResponseReturnActualRetryTopic=false", "a popped retry always has the name of its original topic"},
	{"retrieveMessageFromPopRetryTopicV1=true",
		"pops always read the retry topics of both naming rules, so that no retry is left behind"},
	{"useMessageFilterForNotification=true maxMessageFilterNumForNotification",
		"a notification always applies the filter of its request, to all waiting messages"},
	{"enableNotifyAfterPopOrderLockRelease=true", "a held ordered pop always wakes when its queue becomes free"},
	{"popReviveSkipIfGroupAbsent=true", "the unacknowledged messages of a deleted group are never retried"},
	{"skipWhenCKRePutReachMaxTimes=false enableSkipLongAwaitingAck=false popReviveMaxAttemptTimes",
		"a POP retry that cannot be stored is tried again until it succeeds, and is never skipped"},
	{"reviveQueueNum=8", "the revive topic has 8 queues, and the receipt handle of every unordered POP message names queue 0"},
	{"enableBroadcastOffsetStore=false broadcastOffsetExpireSecond broadcastOffsetExpireMaxSecond",
		"the broker keeps no offsets for broadcasting consumers; each client uses its own"},
	{"lockInStrictMode=false", "the master grants queue locks without asking a majority of the replicas"},
	{"useStaticSubscription=false", "lag is computed without filters, and not from a group's configured subscriptions"},
	{"offsetCheckInSlave=false", "a slave never corrects the offset of a pull that is out of range"},
	{"readUnCommitted=false", "consumers never see a message before it is confirmed"},
	{"coldDataFlowControlEnable=false coldCtrStrategyEnable=false cgColdReadThreshold globalColdReadThreshold",
		"reads from the disk are not throttled by group; set a quota for the user or topic instead"},
	{"disappearTimeAfterStart=-1",
		"the broker registers and delivers timers as soon as it has started; see startAcceptSendRequestTimeStamp"},
	{"enableAutoInSyncReplicas=false", "a send needs inSyncReplicas replicas even while slaves are down"},
	{"preferredLeaderId=", "no replica is preferred in an election"},
	{"brokerNotActiveTimeoutMillis", "name servers use their own timeout for this broker's routes"},
	{"autoMessageVersionOnTopicLen=true", "a topic name above 127 bytes always selects the second record format"},
	{"timerStopEnqueue=false timerStopDequeue=false timerRocksDBStopScan=false",
		"timer messages cannot be paused, and are delivered when due"},
	{"timerPrecisionMs=1000", "timers are delivered at their millisecond, and TIMER_DEL_UNIQKEY matches within one second"},
	{"timerCongestNumEachSlot=2147483647", "timers are not rejected because many are due at the same time"},
	{"appendTopicForTimerDeleteKey=true", "a recall always cancels only a message of its own topic"},
	{"timerRecallToTimeWheelEnable=true timerRecallToTimelineEnable=true",
		"an accepted recall always takes effect; see recallMessageEnable"},
	{"enableShutdownGracefully shutdownWaitTimeSeconds",
		"a shutdown always finishes the requests in flight, for up to peregrine.drainMs"},
	{"socksProxyConfig={}", "connections to name servers and other brokers never use a SOCKS proxy"},
	{"filterServerNums=0", "there are no filter servers; use SQL92 filters"},
	{"waitTimeMillsInAckQueue waitTimeMillsInTransactionQueue",
		"a queued request never times out; an overloaded broker rejects it at once"},
	{"replicasPerDiskPartition=1 logicalDiskSpaceCleanForciblyThreshold=0.8",
		"retention follows the use of the whole partition, and not of this broker's part; give each broker a volume"},
	{"enableSplitMetadata=true splitMetadataSize=2000", "a client that asks for pages of topics or groups gets up to 2,000 in each"},
	{"enableNetWorkFlowControl=false", "the pulls of a client that does not read always wait; see peregrine.outboundSoftBytes"},
	{"timerEnableRetryUntilSuccess=true timerSkipUnknownError=false", "a due timer that cannot be stored for the moment is never given up"},
	{"estimateAccumulation=false", "lag counts all messages, also those that a group's filter excludes"},
	{"batchDeleteTopicMaxRate=0 batchDeleteSubscriptionGroupMaxRate=0",
		"the topics or groups of a batch request are deleted one after another, without pauses"},
}

// proxyDifferences are those of rmq-proxy.json.
var proxyDifferences = []difference{
	{"enableMessageBodyEmptyCheck=true", "a gRPC message with an empty body is always rejected"},
	{"useDelayLevel=false messageDelayLevel", "a gRPC message is delivered at its own time, which is not rounded to a delay level"},
	{"useEndpointPortFromRequest=true",
		"a route that repeats the client's endpoints keeps their port, and does not name grpcServerPort"},
	{"grpcMaxInboundMessageSize=16777216", "a gRPC request has at most 16 MiB"},
	{"grpcMaxConcurrentCallsPerConnection=4096", "a connection has up to 4,096 calls at a time, and fewer with little memory"},
	{"grpcClientIdleTimeMills", "serverChannelMaxIdleTimeSeconds decides when an idle connection is closed"},
	{"grpcShutdownTimeSeconds", "a shutdown waits for calls for up to peregrine.drainMs"},
	{"grpcProxyRelayRequestTimeoutInSeconds", "an administrator's request to a gRPC client times out after 10 s"},
	{"invisibleTimeMillisWhenClear", "the unacknowledged messages of a gRPC push consumer are delivered again as soon as its session ends"},
	{"transactionDataExpireMillis transactionDataMaxNum", "a transaction can be ended for as long as it is open"},
	{"sendLatencyEnable=false startDetectorEnable=false detectTimeout detectInterval",
		"sends avoid a broker that is out of reach, but not one that is slow"},
	{"enableRemotingLocalProxyGrpc=true", "the proxy's Remoting port always serves gRPC too"},
	{`remotingWaitTimeMillsInSendQueue remotingWaitTimeMillsInPullQueue remotingWaitTimeMillsInHeartbeatQueue
		remotingWaitTimeMillsInUpdateOffsetQueue remotingWaitTimeMillsInTopicRouteQueue remotingWaitTimeMillsInDefaultQueue`,
		"a queued request never times out; an overloaded broker rejects it at once"},
	{"namesrvDomain= namesrvDomainSubgroup=", "when the proxy runs inside a broker, " +
		"set fetchNamesrvAddrByAddressServer and its keys in broker.conf"},
	{"maxLiteTopicSize=64", "the name of a lite topic has at most 64 bytes"},
	{"maxLiteRenewNumPerChannel=100", "a lite consumer with more than 100 unacknowledged messages gets no more"},
	{"maxSyncLiteSubscriptionRate=5000", "each account may add lite subscriptions with 5,000 requests a second"},
	{"brokerConfigPath", "this file is not read; pass it with -c"},
	{"metricsGrpcExporterTarget= metricsInDelta=false", "only a broker pushes metrics; set this key in broker.conf"},
	{`namesrvAddr= regionId traceOn authenticationWhitelist= authorizationWhitelist= migrateAuthFromV1Enabled=false
		metricsExporterType=DISABLE metricsPromExporterHost metricsPromExporterPort metricsLabel=`,
		"the broker's own value applies; set this key in broker.conf"},
}
