package config

import "strings"

// knownKey is an Apache RocketMQ key (5.5 or 4.9) that is ignored. If set, it is reported at
// startup with the reason.
type knownKey struct{ name, reason string }

// knownKeys returns the ignored keys of broker.conf. With Keys, they cover every setter in Apache
// 5.5.0.
func knownKeys() []knownKey { return ignoredKeys(knownGroups, brokerDifferences) }

func ignoredKeys(groups []knownGroup, differences []difference) (keys []knownKey) {
	for _, group := range groups {
		for name := range strings.FieldsSeq(group.names) {
			keys = append(keys, knownKey{name, group.reason})
		}
	}
	for _, d := range differences {
		for key := range strings.FieldsSeq(d.keys) {
			name, _, _ := strings.Cut(key, "=")
			keys = append(keys, knownKey{name, d.instead})
		}
	}
	return keys
}

// knownGroup lists keys that only tune Apache's implementation. One that changes what a client sees
// needs a field, or else a row in differences.go.
type knownGroup struct{ reason, names string }

var knownGroups = []knownGroup{
	{"peregrine has no such thread pools", `
		ackMessageThreadPoolNums ackThreadPoolQueueCapacity adminBrokerThreadPoolNums adminBrokerThreadPoolQueueCapacity
		asyncSendEnable batchDispatchRequestThreadPoolNums clientAsyncSemaphoreValue clientCallbackExecutorThreads
		clientManageThreadPoolNums clientManagerThreadPoolQueueCapacity clientOnewaySemaphoreValue clientWorkerThreads
		consumerManageThreadPoolNums consumerManagerThreadPoolQueueCapacity disableCallbackExecutor disableNettyWorkerGroup
		endTransactionPoolQueueCapacity endTransactionThreadPoolNums heartbeatThreadPoolNums heartbeatThreadPoolQueueCapacity
		litePullMessageThreadPoolNums litePullThreadPoolQueueCapacity loadBalanceProcessorThreadPoolNums
		loadBalanceThreadPoolQueueCapacity processReplyMessageThreadPoolNums pullMessageThreadPoolNums pullThreadPoolQueueCapacity
		putMessageFutureThreadPoolNums putThreadPoolQueueCapacity queryMessageThreadPoolNums queryThreadPoolQueueCapacity
		recoverThreadPoolNums replyThreadPoolQueueCapacity sendMessageThreadPoolNums sendThreadPoolQueueCapacity
		serverAsyncSemaphoreValue serverCallbackExecutorThreads serverNettyWorkerGroupEnable serverOnewaySemaphoreValue
		serverSelectorThreads serverWorkerThreads timerReputServiceQueueCapacity transactionCheckRocksdbQueueCapacity`},
	{"peregrine does not use Netty", `
		channelNotActiveInterval clientChannelMaxIdleTimeSeconds clientCloseSocketIfTimeout clientPooledByteBufAllocatorEnable
		clientSocketRcvBufSize clientSocketSndBufSize connectTimeoutMillis enableFastChannelEventProcess
		enableReconnectForGoAway highSpeedMode isolateLogEnable
		maxReconnectIntervalTimeSeconds serverPooledByteBufAllocatorEnable serverSocketBacklog
		serverSocketRcvBufSize serverSocketSndBufSize transferMsgByHeap
		useEpollNativeSelector writeBufferHighWaterMark writeBufferLowWaterMark`},
	{"users and policies are kept in memory and in config/acl.json", `
		aclCacheExpiredSecond aclCacheMaxNum aclCacheRefreshSecond authConfigPath clusterName configName
		statefulAuthenticationCacheExpiredSecond statefulAuthenticationCacheMaxNum statefulAuthorizationCacheExpiredSecond
		statefulAuthorizationCacheMaxNum userCacheExpiredSecond userCacheMaxNum userCacheRefreshSecond`},
	{"RocksDB databases are found and converted at the first start, and never written", `
		bottomMostCompressionTypeForConsumeQueueStore cleanRocksDBDirtyCQIntervalMin combineAssignOffsetCQType
		combineCQEnableCheckSelf combineCQLoadingCQTypes combineCQMaxExtraSearchCommitLogFiles combineCQPreferCQType
		combineCQUseRocksdbForLmq enableRocksDBLog iteratorWhenUseRocksdbConsumeQueue maxRocksDBIndexQueryDays
		memTableFlushIntervalMs persistConsumerOffsetIncrementally realTimePersistRocksDBConfig rocksdbCompressionType
		rocksdbFlushWalFrequency rocksdbWalFileRollingThreshold statRocksDBCQIntervalSec
		timerReputServiceCorePoolSize timerReputServiceMaxPoolSize timerRocksDBPrecisionMs
		timerRocksDBRollIntervalHours timerRocksDBRollMaxTps timerRocksDBRollRangeHours
		timerRocksDBTimeExpiredMaxTps transWriteOriginTransHalfEnable transactionCheckRocksdbCoreThreads
		transactionCheckRocksdbMaxThreads useSeparateStorePathForRocksdbCQ useSingleRocksDBForAllConfigs`},
	{"dispatch is always parallel and writes queues with pwrite", `
		dispatchCqCacheNum dispatchCqThreads dispatchFromSenderThread enableAsyncReput enableBuildConsumeQueueConcurrently
		pullBatchMaxMessageCount putConsumeQueueDataByFileChannel putMsgIndexHightWater recheckReputOffsetFromCq
		travelCqFileNumWhenGetMessage`},
	{"specific to Apache's commit log implementation", `
		accessMessageInMemoryHotRatio cleanSwapedMapInterval
		coldDataScanEnable commitCommitLogLeastPages commitCommitLogThoroughInterval
		commitIntervalCommitLog commitLogForceSwapMapInterval commitLogSwapMapInterval commitLogSwapMapReserveFileNum
		debugLockEnable diskFallRecorded enableCleanExpiredOffset enableRunningFlagsInFlush
		fastFailIfNoBufferInStorePool logicQueueForceSwapMapInterval
		logicQueueSwapMapInterval logicQueueSwapMapReserveFileNum mappedFileSwapEnable
		maxAsyncPutMessageRequests maxBatchDeleteFilesNum maxTopicLength putMessageTimeout
		sampleSteps sharedByteBufferNum spinLockCollisionRetreatOptimalDegree timerColdDataCheckIntervalMs
		topicQueueLockNum transientStorePoolSize useABSLock usePIDColdCtrStrategy useReentrantLockWhenPutMessage
		wakeCommitWhenPutMessage`},
	{"specific to Apache's recovery", `
		checkCommitLogOffsetOnRecover commitLogRecoverMaxNum enableAcceleratedRecovery
		enableLogConsumeQueueRepeatedlyBuildWhenRecover maxRecoveryCommitlogFiles recoverConcurrently`},
	{"specific to DLedger, broker containers or slaves that act as master", `
		cleanOfflineBrokerInterval
		enableBatchPush forwardTimeout inBrokerContainer isBrokerContainer isInBrokerContainer maxChecksumRange maxSlaveResendLength
		sendHeartbeatTimeoutMillis skipPreOnline syncBrokerMemberGroupPeriod
		syncMasterFlushOffsetWhenStartup`},
	{"old spelling that Apache 4.9 and 5.x also ignore; the key starts with mapped", `
		mapedFileSizeCommitLog mapedFileSizeConsumeQueue mapedFileSizeConsumeQueueExt`},
	{"specific to Apache's name server client", `
		compatibleWithOldNameSrv compressedRegister forceRegister enableSplitRegistration
		isScanAvailableNameSrv loadBalancePollNameServerInterval
		scanAvailableNameSrv splitRegistrationSize updateNameServerAddrPeriod`},
	{"POP has its own state and scheduling here", `
		appendAckAsync appendCkAsync enableLitePopLog enableNotifyBeforePopCalculateLag
		enablePopBatchAck enablePopBufferMerge enablePopLog enablePopMetrics
		popCkMaxBufferSize popCkOffsetMaxQueueSize popCkStayBufferTime popCkStayBufferTimeOut
		popConsumerFSServiceInit popConsumerKVServiceEnable popConsumerKVServiceInit popConsumerKVServiceLog
		popLongPollingForceNotifyInterval popPollingMapExpireTimeSeconds popPollingMapSize
		popReviveConcurrency popReviveMaxReturnSizePerRead
		reviveAckWaitMs reviveInterval reviveMaxSlow reviveScanTime`},
	{"lite topics are dispatched as messages arrive, and their lag is always counted; light queues have no statistics of their own", `
		enableLiteEventMode enableLmqStats liteEventCheckInterval liteEventFullDispatchDelayTime
		liteEventFullDispatchDelayTimeForWildcardGroup liteLagCountMetricsEnable liteLagLatencyCollectEnable
		liteLagLatencyMetricsEnable liteLagLatencyTopK liteSubscriptionCheckInterval maxClientEventCount`},
	{"batch and compaction topics need no such setting; one goroutine compacts every compaction topic", `
		compactionThreadNum correctLogicMinOffsetForceInterval correctLogicMinOffsetSleepInterval searchBcqByCacheEnable`},
	{"specific to Apache's timer and schedule services", `
		commercialTimerCount enableScheduleAsyncDeliver
		enableScheduleMessageStats mappedFileSizeTimerLog scheduleAsyncDeliverMaxPendingLimit
		scheduleAsyncDeliverMaxResendNum2Blocked timerCheckMetricsWhen timerEnableCheckMetrics
		timerEnableDisruptor timerFlushIntervalMs timerGetMessageThreadNum timerInterceptDelayLevel
		timerMetricSmallThreshold timerProgressLogIntervalMs timerPutMessageThreadNum
		timerWarmEnable timerWheelSnapshotFlush timerWheelSnapshotIntervalMs timerRollWindowSlot`},
	{"a deleted file is freed when its last reader finishes", `
		destroyMapedFileIntervalForcibly redeleteHangedFileInterval`},
	{"every metric is always collected", `
		accountStatsEnable accountStatsPrintZeroValues autoDeleteUnusedStats commercialBaseCount commercialBigCount
		commercialEnable commercialSizePerMsg commercialTransCount enableConnectionMetrics enableLagAndDlqMetrics
		enableMessageStoreMetrics enableRemotingMetrics enableRequestMetrics enableStatsMetrics enableTransactionMetrics
		maxConsumeQueueScan maxStatsIdleTimeInMinutes metricLoggingExporterIntervalInMills
		sampleCountThreshold transactionMetricFlushInterval`},
	{"not applicable to peregrine", `
		brokerConfigPath
		filterDataCleanTimeSpan flushConsumerOffsetHistoryInterval flushLeastPagesWhenWarmMappedFile
		maxDelayTime printChannelGroups printChannelGroupsMinNum
		warmMappedFileEnable`},
}

// proxyGroups is knownGroups for rmq-proxy.json.
var proxyGroups = []knownGroup{
	{"peregrine has no such thread pools", `
		consumerProcessorThreadPoolNums consumerProcessorThreadPoolQueueCapacity enableGrpcEpoll enablePrintJstack grpcBossLoopNum
		grpcClientManagerThreadPoolNums grpcClientManagerThreadQueueCapacity grpcConsumerThreadPoolNums
		grpcConsumerThreadQueueCapacity grpcProducerThreadPoolNums grpcProducerThreadQueueCapacity grpcRouteThreadPoolNums
		grpcRouteThreadQueueCapacity grpcThreadPoolNums grpcThreadPoolQueueCapacity grpcTransactionThreadPoolNums
		grpcTransactionThreadQueueCapacity grpcWorkerLoopNum heartbeatSyncerThreadPoolNums heartbeatSyncerThreadPoolQueueCapacity
		metadataThreadPoolNums metadataThreadPoolQueueCapacity printJstackInMillis printThreadPoolStatusInMillis
		producerProcessorThreadPoolNums producerProcessorThreadPoolQueueCapacity remotingDefaultThreadPoolNums
		remotingDefaultThreadPoolQueueCapacity remotingHeartbeatThreadPoolNums remotingHeartbeatThreadPoolQueueCapacity
		remotingPullMessageThreadPoolNums remotingPullThreadPoolQueueCapacity remotingSendMessageThreadPoolNums
		remotingSendThreadPoolQueueCapacity remotingTopicRouteThreadPoolNums remotingTopicRouteThreadPoolQueueCapacity
		remotingUpdateOffsetThreadPoolNums remotingUpdateOffsetThreadPoolQueueCapacity renewMaxThreadPoolNums renewThreadPoolNums
		renewThreadPoolQueueCapacity returnHandleGroupThreadPoolNums rocketmqMQClientNum topicRouteServiceThreadPoolNums
		topicRouteServiceThreadPoolQueueCapacity transactionHeartbeatThreadPoolNums transactionHeartbeatThreadPoolQueueCapacity`},
	{"the brokers check each request against their own users and policies", `
		aclCacheExpiredSecond aclCacheExpiredSeconds aclCacheMaxNum aclCacheRefreshSecond aclCacheRefreshSeconds authConfigPath
		clusterName configName
		enableAclRpcHookForClusterMode statefulAuthenticationCacheExpiredSecond statefulAuthenticationCacheMaxNum
		statefulAuthorizationCacheExpiredSecond statefulAuthorizationCacheMaxNum userCacheExpiredSecond userCacheExpiredSeconds
		userCacheMaxNum userCacheRefreshSecond userCacheRefreshSeconds`},
	{"only a broker pushes metrics; set this key in broker.conf", `
		metricGrpcExporterIntervalInMills metricGrpcExporterTimeOutInMills metricLoggingExporterIntervalInMills
		metricsGrpcExporterHeader`},
	{"certificate files are checked for changes every second", `
		tlsCertWatchIntervalMs`},
	{"the command decides: serve runs a broker with gRPC, and proxy only forwards", `
		proxyMode`},
	{"the brokers keep sessions, handles and transactions themselves, and need no proxy's identity or caches", `
		channelExpiredInSeconds contextExpiredInSeconds enableBatchAck heartbeatSyncerTopicClusterName heartbeatSyncerTopicName
		localProxyConnectTimeoutMs localServeAddr lockTimeoutMsInHandleGroup longPollingReserveTimeInMillis maxRenewRetryTimes
		proxyClusterName proxyName renewAheadTimeMillis renewSchedulePeriodMillis rocketMQClusterName
		subscriptionGroupConfigCacheExpiredSeconds subscriptionGroupConfigCacheMaxNum subscriptionGroupConfigCacheRefreshSeconds
		topicConfigCacheExpiredSeconds topicConfigCacheMaxNum topicConfigCacheRefreshSeconds topicRouteServiceCacheExpiredSeconds
		topicRouteServiceCacheMaxNum topicRouteServiceCacheRefreshSeconds transactionDataExpireScanPeriodMillis
		transactionDataMaxWaitClearMillis transactionHeartbeatBatchNum transactionHeartbeatPeriodSecond`},
}
