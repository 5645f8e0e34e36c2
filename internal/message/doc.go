// Package message implements the stored message format of Apache RocketMQ 4.9.x and 5.x: CommitLog
// records, properties, message ids and the Java string hash used for tags. It mirrors
// MessageDecoder, MessageExtEncoder, MessageSysFlag, MessageConst and MessageClientIDSetter.
//
// The package does no I/O and has no global state. Its iterators, [PropertyMap] and [UniqIDGen] are
// not safe for concurrent use.
//
// # Record layout
//
// The CommitLog and the body of a pull response use the same layout. Integers are big-endian.
// Offsets marked * increase by 12 for each preceding IPv6 host.
//
//	offset  size     type    name                      meaning (value when absent)
//	0       4        int32   TOTALSIZE                 bytes of the whole record, this field included
//	4       4        int32   MAGICCODE                 MagicV1 or MagicV2 (MagicBlank: end-of-file filler, 8 bytes only)
//	8       4        int32   BODYCRC                   CRC-32 (IEEE) of the body & 0x7FFFFFFF (0 for an empty body)
//	12      4        int32   QUEUEID
//	16      4        int32   FLAG                      the client's own flag
//	20      8        int64   QUEUEOFFSET               position in the queue (0 for prepared and rolled-back records)
//	28      8        int64   PHYSICALOFFSET            position of this record in the log
//	36      4        int32   SYSFLAG                   SysFlag… bits
//	40      8        int64   BORNTIMESTAMP             client clock, epoch ms
//	48      8 or 20  bytes   BORNHOST                  address (4 or 16 bytes), then the port as int32
//	56*     8        int64   STORETIMESTAMP            broker clock, epoch ms
//	64*     8 or 20  bytes   STOREHOST                 as BORNHOST
//	72*     4        int32   RECONSUMETIMES
//	76*     8        int64   PREPAREDTRANSACTIONOFFSET position of the half message of a committed one (0)
//	84*     4        int32   body length n
//	88*     n        bytes   BODY                      as sent, possibly compressed
//	        1 or 2   int     topic length t            int8 in V1, int16 in V2
//	        t        UTF-8   TOPIC
//	        2        int16   properties length p
//	        p        UTF-8   PROPERTIES                see PropertyIter
//
// Layout source: org.apache.rocketmq.store.MessageExtEncoder (5.x), CommitLog.MessageExtEncoder
// (4.9.4) and org.apache.rocketmq.common.message.MessageDecoder. The tests compare it with records
// written by 5.5.0.
package message
