package config

import "strings"

// StoreConfig holds the applicable keys of Apache RocketMQ's MessageStoreConfig.
type StoreConfig struct {
	StorePathRootDir            string `key:"storePathRootDir" default:"peregrine-data" important:"yes" traits:"data" doc:"data directory; with -c the default is ~/store, as in Apache"`
	StorePathCommitLog          string `key:"storePathCommitLog" default:"" important:"yes" traits:"data" doc:"commit log directories, separated by commas; empty = commitlog under storePathRootDir"`
	ReadOnlyCommitLogStorePaths string `key:"readOnlyCommitLogStorePaths" default:"" traits:"data" doc:"commit log directories that get no new files"`
	StoreType                   string `key:"storeType" default:"default" important:"yes" traits:"data" doc:"default = ConsumeQueues in files; defaultRocksDB = in a key-value store; a change converts them"`
	MessageStorePlugIn          string `key:"messageStorePlugIn" default:"" doc:"empty, or Apache's TieredMessageStore, which enables the keys that begin with tiered"`

	TieredBackendServiceProvider string `key:"tieredBackendServiceProvider" default:"" doc:"Apache's PosixFileSegment; no other back end can be read"`
	TieredStoreFilePath          string `key:"tieredStoreFilePath" default:"" traits:"data" doc:"directory of Apache's tiered storage, served until it has expired; also holds the default peregrine.tier"`
	TieredStoreFileReservedTime  int64  `key:"tieredStoreFileReservedTime" default:"72" unit:"h" range:"1..2097152" doc:"the default of peregrine.tierReservedTime"`
	TieredStorageLevel           string `key:"tieredStorageLevel" default:"NOT_IN_DISK" values:"DISABLE|NOT_IN_DISK|NOT_IN_MEM|FORCE" doc:"DISABLE = no tiered storage; all other levels enable it"`

	MappedFileSizeCommitLog    int64 `key:"mappedFileSizeCommitLog" default:"1073741824" unit:"bytes" range:"4096..2147483647" traits:"data|layout|replica" doc:"size of a commit log file; fixed per store"`
	MappedFileSizeConsumeQueue int64 `key:"mappedFileSizeConsumeQueue" default:"6000000" unit:"bytes" range:"20..2147483640" traits:"data|layout" doc:"ConsumeQueue file size, rounded up to whole entries; fixed per store"`

	MapperFileSizeBatchConsumeQueue int64 `key:"mapperFileSizeBatchConsumeQueue" default:"13800000" unit:"bytes" range:"46..2147483647" traits:"data" doc:"BatchConsumeQueue file size; a multiple of 46"`

	EnableCompaction           bool  `key:"enableCompaction" default:"true" doc:"false = compaction topics expire like others, and their compacted messages are not served"`
	CompactionMappedFileSize   int64 `key:"compactionMappedFileSize" default:"104857600" unit:"bytes" range:"1..1073741824" traits:"data" doc:"compaction log file size; a multiple of compactionCqMappedFileSize"`
	CompactionCqMappedFileSize int64 `key:"compactionCqMappedFileSize" default:"10485760" unit:"bytes" range:"46..209715200" traits:"data" doc:"size of a compaction queue file, rounded down to whole entries"`
	CompactionScheduleInternal int64 `key:"compactionScheduleInternal" default:"900000" unit:"ms" range:"1..2147483647" doc:"interval between compactions of a queue"`
	MaxOffsetMapSize           int64 `key:"maxOffsetMapSize" default:"104857600" unit:"bytes" range:"1024..2147483647" doc:"memory for the keys of one compaction pass; more keys take more passes"`

	EnableConsumeQueueExt         bool  `key:"enableConsumeQueueExt" default:"false" doc:"write each message's tagsCode and store time to consumequeue_ext; existing files are always read"`
	MappedFileSizeConsumeQueueExt int64 `key:"mappedFileSizeConsumeQueueExt" default:"50331648" unit:"bytes" range:"1024..2147483647" traits:"data|layout" doc:"size of a consumequeue_ext file; fixed per store"`
	BitMapLengthConsumeQueueExt   int   `key:"bitMapLengthConsumeQueueExt" default:"64" unit:"bits" range:"0..262136" pending:"filter bitmaps" doc:"filter bitmap length; Apache computes it"`

	MaxMessageSize int `key:"maxMessageSize" default:"4194304" unit:"bytes" range:"1..2147418111" reload:"yes" traits:"replica|message" doc:"maximum body size; frames are limited to 16 MiB regardless"`

	FlushDiskType                     string `key:"flushDiskType" default:"SYNC_FLUSH" values:"ASYNC_FLUSH|SYNC_FLUSH" guard:"yes" reload:"yes" important:"yes" traits:"replica|message" doc:"SYNC_FLUSH replies after a sync"`
	FlushIntervalCommitLog            int64  `key:"flushIntervalCommitLog" default:"500" unit:"ms" range:"1..3600000" reload:"yes" important:"yes" doc:"ASYNC_FLUSH: check interval, if under 100 ms"`
	FlushCommitLogTimed               bool   `key:"flushCommitLogTimed" default:"true" reload:"yes" important:"yes" pending:"flush wakeups" doc:"ASYNC_FLUSH: flush on a timer and ignore wakeups"`
	FlushCommitLogLeastPages          int    `key:"flushCommitLogLeastPages" default:"4" unit:"pages of 4096 bytes" range:"0..262144" reload:"yes" doc:"ASYNC_FLUSH: minimum dirty pages to flush"`
	FlushCommitLogThoroughInterval    int64  `key:"flushCommitLogThoroughInterval" default:"10000" unit:"ms" range:"1..3600000" reload:"yes" doc:"ASYNC_FLUSH: flush limit, if under 100 ms"`
	WakeFlushWhenPutMessage           bool   `key:"wakeFlushWhenPutMessage" default:"false" reload:"yes" important:"yes" pending:"flush wakeups" doc:"ASYNC_FLUSH: a send wakes the flusher"`
	SyncFlushTimeout                  int64  `key:"syncFlushTimeout" default:"5000" unit:"ms" range:"1..3600000" reload:"yes" doc:"SYNC_FLUSH: maximum time a send waits for its flush"`
	FlushIntervalConsumeQueue         int64  `key:"flushIntervalConsumeQueue" default:"1000" unit:"ms" range:"10..3600000" reload:"yes" doc:"interval between ConsumeQueue flush checks"`
	FlushConsumeQueueLeastPages       int    `key:"flushConsumeQueueLeastPages" default:"2" unit:"pages of 4096 bytes" range:"0..262144" reload:"yes" doc:"minimum dirty pages to flush a queue"`
	FlushConsumeQueueThoroughInterval int64  `key:"flushConsumeQueueThoroughInterval" default:"60000" unit:"ms" range:"10..86400000" reload:"yes" doc:"maximum time between queue flushes"`
	WriteWithoutMmap                  bool   `key:"writeWithoutMmap" default:"false" important:"yes" traits:"tuning" doc:"append with pwrite, not through a mapping; SYNC_FLUSH always does"`
	DataReadAheadEnable               bool   `key:"dataReadAheadEnable" default:"true" reload:"yes" traits:"tuning" doc:"allow kernel readahead in the log; prefetching for consumers works with either value"`
	WarmMapedFileEnable               bool   `key:"warmMapedFileEnable" default:"false" traits:"tuning" doc:"prefault new log files and lock them in memory"`
	FlushLeastPagesWhenWarmMapedFile  int    `key:"flushLeastPagesWhenWarmMapedFile" default:"4096" unit:"pages of 4096 bytes" range:"1..262144" traits:"tuning" doc:"pages per flush during warm-up"`
	OsPageCacheBusyTimeOutMills       int64  `key:"osPageCacheBusyTimeOutMills" default:"1000" unit:"ms" range:"1..3600000" reload:"yes" pending:"queue timeouts" traits:"tuning" doc:"append lock hold time limit"`
	CheckCRCOnRecover                 bool   `key:"checkCRCOnRecover" default:"true" doc:"verify body CRCs during recovery"`

	MaxTransferBytesOnMessageInMemory int `key:"maxTransferBytesOnMessageInMemory" default:"262144" unit:"bytes" range:"1..16777216" reload:"yes" important:"yes" traits:"tuning" doc:"pull limit, recent messages"`
	MaxTransferCountOnMessageInMemory int `key:"maxTransferCountOnMessageInMemory" default:"32" range:"1..65536" reload:"yes" important:"yes" traits:"tuning" doc:"maximum number of recent messages per pull"`
	MaxTransferBytesOnMessageInDisk   int `key:"maxTransferBytesOnMessageInDisk" default:"262144" unit:"bytes" range:"1..16777216" reload:"yes" important:"yes" traits:"tuning" doc:"pull limit, old messages"`
	MaxTransferCountOnMessageInDisk   int `key:"maxTransferCountOnMessageInDisk" default:"32" range:"1..65536" reload:"yes" important:"yes" traits:"tuning" doc:"maximum number of old messages per pull"`
	MaxFilterMessageSize              int `key:"maxFilterMessageSize" default:"16000" unit:"bytes" range:"20..16777216" reload:"yes" traits:"tuning" doc:"ConsumeQueue bytes scanned per pull"`
	AccessMessageInMemoryMaxRatio     int `key:"accessMessageInMemoryMaxRatio" default:"40" unit:"%" range:"1..100" reload:"yes" important:"yes" doc:"share of memory assumed to cache recent messages"`
	MaxMsgsNumBatch                   int `key:"maxMsgsNumBatch" default:"64" range:"1..65536" reload:"yes" traits:"tuning" doc:"maximum results of a query by key"`
	DefaultQueryMaxNum                int `key:"defaultQueryMaxNum" default:"32" range:"1..65536" reload:"yes" traits:"tuning" doc:"maximum results of a query by unique key"`

	MessageIndexEnable   bool `key:"messageIndexEnable" default:"true" important:"yes" doc:"index messages by key"`
	MessageIndexSafe     bool `key:"messageIndexSafe" default:"false" important:"yes" doc:"no effect: after a crash the index is always completed"`
	IndexFileWriteEnable bool `key:"indexFileWriteEnable" default:"true" doc:"write index files; equivalent to messageIndexEnable"`
	IndexFileReadEnable  bool `key:"indexFileReadEnable" default:"true" doc:"serve queries from index files"`
	MaxHashSlotNum       int  `key:"maxHashSlotNum" default:"5000000" range:"1..100000000" traits:"data|layout" doc:"hash slots per index file; fixed per store"`
	MaxIndexNum          int  `key:"maxIndexNum" default:"20000000" range:"1..100000000" traits:"data|layout" doc:"items per index file; fixed per store"`

	FileReservedTime                int64  `key:"fileReservedTime" default:"72" guard:"yes" unit:"h" range:"0..8760000" reload:"yes" important:"yes" traits:"replica|message" doc:"retention time of log files"`
	DeleteWhen                      string `key:"deleteWhen" default:"04" reload:"yes" important:"yes" doc:"hours of the day at which expired files are deleted, separated by semicolons"`
	CleanResourceInterval           int64  `key:"cleanResourceInterval" default:"10000" unit:"ms" range:"100..3600000" doc:"interval between retention passes"`
	DeleteFileBatchMax              int    `key:"deleteFileBatchMax" default:"10" range:"1..10000" reload:"yes" important:"yes" doc:"maximum files deleted per retention pass"`
	DeleteCommitLogFilesInterval    int64  `key:"deleteCommitLogFilesInterval" default:"100" unit:"ms" range:"0..60000" reload:"yes" traits:"tuning" doc:"pause between deletions of log files"`
	DeleteConsumeQueueFilesInterval int64  `key:"deleteConsumeQueueFilesInterval" default:"100" unit:"ms" range:"0..60000" reload:"yes" traits:"tuning" doc:"pause between deletions of ConsumeQueue files"`
	DiskMaxUsedSpaceRatio           int    `key:"diskMaxUsedSpaceRatio" default:"auto" unit:"%" clamp:"10..95" reload:"yes" doc:"delete expired files at any hour above this; auto = 75, unless owed"`
	DiskSpaceCleanForciblyRatio     int    `key:"diskSpaceCleanForciblyRatio" default:"auto" unit:"%" clamp:"30..100" reload:"yes" doc:"delete unexpired files above this; auto = 85 if < 8 GiB free"`
	DiskSpaceWarningLevelRatio      int    `key:"diskSpaceWarningLevelRatio" default:"auto" unit:"%" clamp:"35..100" reload:"yes" doc:"reject sends above this usage; auto = 90 if < 4 GiB free"`

	CleanFileForciblyEnable string `key:"cleanFileForciblyEnable" default:"auto" values:"auto|true|false" reload:"yes" important:"yes" traits:"replica|message" doc:"delete unexpired files if space is low; auto = unless owed"`

	MessageDelayLevel            string `key:"messageDelayLevel" default:"1s 5s 10s 30s 1m 2m 3m 4m 5m 6m 7m 8m 9m 10m 20m 30m 1h 2h" traits:"replica|message" doc:"delay of each level, starting with level 1"`
	FlushDelayOffsetInterval     int64  `key:"flushDelayOffsetInterval" default:"10000" unit:"ms" range:"10..3600000" doc:"interval between writes of delayOffset.json"`
	DelayOffsetUpdateVersionStep int64  `key:"delayOffsetUpdateVersionStep" default:"200" range:"1.." traits:"tuning" doc:"deliveries after which the dataVersion of delayOffset.json rises"`
	TimerWheelEnable             bool   `key:"timerWheelEnable" default:"true" traits:"replica|message" doc:"accept timer messages; pending ones are delivered either way"`
	TimerMaxDelaySec             int64  `key:"timerMaxDelaySec" default:"259200" unit:"s" range:"1..315360000" reload:"yes" doc:"maximum delay of a timer message"`

	TransientStorePoolEnable  bool   `key:"transientStorePoolEnable" default:"false" important:"yes" traits:"tuning" doc:"has the effect of writeWithoutMmap; acknowledged messages still survive kill -9"`
	EnabledAppendPropCRC      bool   `key:"enabledAppendPropCRC" default:"false" doc:"end each record with a CRC of all its bytes, and verify that CRC where a record has one"`
	ForceVerifyPropCRC        bool   `key:"forceVerifyPropCRC" default:"false" doc:"refuse to start if a record lacks the CRC of enabledAppendPropCRC"`
	DuplicationEnable         bool   `key:"duplicationEnable" default:"false" only:"false" why:"duplication" doc:"let an external program replicate the log"`
	EnableDLegerCommitLog     bool   `key:"enableDLegerCommitLog" default:"false" doc:"take over a DLedger directory; several members run as a group in controller mode"`
	DLegerPeers               string `key:"dLegerPeers" default:"" traits:"network" doc:"the members as ID-HOST:PORT, separated by semicolons; with several, the default of controllerDLegerPeers"`
	DLegerGroup               string `key:"dLegerGroup" default:"" traits:"name" doc:"name of the DLedger group; with several members, the default of controllerDLegerGroup"`
	DLegerSelfId              string `key:"dLegerSelfId" default:"" doc:"this member's ID in dLegerPeers; with several members, the default of controllerDLegerSelfId"`
	StorePathDLedgerCommitLog string `key:"storePathDLedgerCommitLog" default:"" traits:"data" doc:"where DLedger's log files are, if not in dledger-*/data under storePathRootDir"`

	MaxLiteSubscriptionCount          int64 `key:"maxLiteSubscriptionCount" default:"100000" range:"0.." reload:"yes" doc:"maximum number of subscriptions to lite topics"`
	LiteSubscriptionCheckTimeoutMills int64 `key:"liteSubscriptionCheckTimeoutMills" default:"180000" unit:"ms" range:"1.." reload:"yes" doc:"a silent client's lite subscriptions end after this"`
	LiteTTLCheckInterval              int64 `key:"liteTtlCheckInterval" default:"120000" unit:"ms" range:"1..86400000" doc:"interval of the search for expired lite topics"`
	MinLiteTTL                        int64 `key:"minLiteTTl" default:"900000" unit:"ms" range:"0.." reload:"yes" doc:"least time that a lite topic is kept after its last message or a broker start"`

	EnableLmq                  bool `key:"enableLmq" default:"false" traits:"replica" doc:"serve light message queues (%LMQ%) and their groups"`
	EnableMultiDispatch        bool `key:"enableMultiDispatch" default:"false" doc:"with enableLmq, add messages to the queues in INNER_MULTI_DISPATCH"`
	EnableLmqQuota             bool `key:"enableLmqQuota" default:"false" doc:"reject sends that would exceed maxLmqConsumeQueueNum"`
	MaxLmqConsumeQueueNum      int  `key:"maxLmqConsumeQueueNum" default:"20000" range:"0.." doc:"maximum number of light message queues"`
	IndexRocksDBEnable         bool `key:"indexRocksDBEnable" default:"false" pending:"RocksDB" doc:"index in RocksDB"`
	TimerRocksDBEnable         bool `key:"timerRocksDBEnable" default:"false" pending:"RocksDB" doc:"timer messages in RocksDB"`
	TransRocksDBEnable         bool `key:"transRocksDBEnable" default:"false" pending:"RocksDB" doc:"transactions in RocksDB"`
	RocksdbCQDoubleWriteEnable bool `key:"rocksdbCQDoubleWriteEnable" default:"false" pending:"a second copy of the queues" doc:"write files and RocksDB; not needed to change storeType"`
}

// KVQueues reports whether storeType puts the queues into a key-value store. Apache RocketMQ takes
// any other value for the default.
func (c *StoreConfig) KVQueues() bool { return strings.EqualFold(c.StoreType, "defaultRocksDB") }
