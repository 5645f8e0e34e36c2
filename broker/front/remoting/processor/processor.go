// Package processor serves the Remoting requests other than sends, pulls, pops and acks:
// heartbeats, consumer offsets, retries, and administration. Codes and remarks follow
// ClientManageProcessor, ConsumerManageProcessor and AdminBrokerProcessor of Apache RocketMQ 5.5.0.
// To add a request code, add a row to wire/supported.go and its function to service.functions.
//
// A processor may block on the disk or build a large body, so it runs on a control worker, never on
// an event loop.
package processor

import (
	"context"
	"encoding/json"
	"errors"
	"log/slog"
	"net/netip"
	"sync"
	"sync/atomic"
	"time"

	"peregrine/broker/cluster"
	"peregrine/broker/delay"
	"peregrine/broker/fetch"
	"peregrine/broker/front/remoting/relay"
	"peregrine/broker/lite"
	"peregrine/broker/monitor"
	"peregrine/broker/pop"
	"peregrine/broker/progress"
	"peregrine/broker/redelivery"
	"peregrine/broker/state/snapshots"
	"peregrine/broker/state/statelog"
	"peregrine/broker/stats"
	"peregrine/broker/tables/acl"
	"peregrine/broker/tables/catalogsync"
	"peregrine/broker/tables/clients"
	"peregrine/broker/tables/deletion"
	"peregrine/broker/tables/groups"
	"peregrine/broker/tables/locks"
	"peregrine/broker/tables/offsets"
	"peregrine/broker/tables/owners"
	"peregrine/broker/tables/quota"
	"peregrine/broker/tables/topics"
	"peregrine/broker/timer"
	"peregrine/broker/transaction"
	"peregrine/internal/account"
	"peregrine/internal/budget"
	"peregrine/internal/buffer"
	"peregrine/internal/config"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/internal/stagetime"
	"peregrine/internal/stalls"
	"peregrine/internal/sysio"
	"peregrine/store"
	"peregrine/store/light"
	"peregrine/wire"
)

// Deps are the dependencies of the processors.
type Deps struct {
	Config *config.Live
	// ConfigFile is the broker.conf to which setting changes are saved. It may be empty.
	ConfigFile string
	FS         sysio.FS
	Store      *store.Store
	Engine     Engine
	Produce    Producer
	Fetch      Fetcher
	State      *statelog.Log
	Deletions  *deletion.Service
	Catalog    *catalogsync.Service // nil without a controller
	Usage      *owners.Usage        // may be nil
	Ledgers    *budget.Ledgers      // may be nil
	Topics     *topics.Table
	Groups     *groups.Table
	Clients    *clients.Registry
	Offsets    *offsets.Table
	Pulled     *offsets.Positions
	Locks      *locks.Table
	Relay      *relay.Table
	Stats      *stats.Table
	Monitor    *monitor.Monitor
	Progress   *progress.Tracker
	Access     *acl.Table // nil without access control
	Quotas     *quota.Table
	Writes     *quota.Writes
	Rates      *Rates
	Delays     *delay.Service
	Timers     *timer.Service
	Lite       *lite.Service
	// Light may be inactive.
	Light        *light.Service
	Retries      *Retries
	Transactions *transaction.Service
	Pops         *pop.Service
	Redelivery   *redelivery.Service
	Cluster      *cluster.Client
	Replication  Replication
	Snapshots    *snapshots.Server
	// Addr and GRPCAddr are the host:port advertised to clients. Without gRPC, the latter is nil
	// or returns "".
	Addr     func() string
	GRPCAddr func() string
	// Fault returns why the broker cannot store messages or fill its role, if so. It may be nil.
	Fault func() error
	// ConsoleView returns the response body of GET_CONSOLE_VIEW. It may be nil.
	ConsoleView func(wire.ConsoleViewRequestHeader, *acl.Call) ([]byte, error)
	// AppendTimes returns the durations of appends since the start.
	AppendTimes func() stagetime.Times
	// BusyTimes returns those of the event loops and the serial stages.
	BusyTimes func() []stagetime.BusyTime
	// Stalls returns the record of stalls.
	Stalls func() stalls.Report
	// Slowed returns the clients that have lately been slowed. It may be nil.
	Slowed    func() []wire.SlowedClient
	Release   string // of peregrine
	Boot      message.Millis
	Logger    *slog.Logger
	Now       func() message.Millis
	SteadyNow func() message.Millis // for leases; see message.SteadyNow
}

// Engine is the part of engine.Engine that processors use.
type Engine interface {
	Dispatched() message.PhyOffset
	WaitDispatched(end message.PhyOffset, deadline time.Time) error
	IndexLag() (lag int64, rebuilding bool)
}

// Producer is the part of produce.Service that processors use.
type Producer interface {
	Send(m *store.Message, wait bool) error
	Append(batch []store.Message) (end message.PhyOffset, err error)
	Await(end message.PhyOffset) error
	AwaitAppended() *wire.Error
	Delay(user account.ID) time.Duration
	StoreRecall(by account.ID, topic, handle string) (uniqKey string, end message.PhyOffset, err *wire.Error)
	StoreCancellation(by account.ID, topic, handle string) (uniqKey string, end message.PhyOffset, err *wire.Error)
	AwaitRecall(end message.PhyOffset) *wire.Error
	DeleteLightQueue(name string) error
}

// Fetcher is the part of fetch.Service that processors use.
type Fetcher interface {
	IsStale(*fetch.Position) (fork message.QueueOffset, isStale bool)
	WakeQueue(topic string, id message.QueueID)
	MemoryWindow() int64
}

// Request is one request. Cmd is borrowed until the processor returns.
type Request struct {
	Cmd  *wire.Command
	Conn clients.ConnID
	Peer clients.Peer
	// Access authorizes the resources that are not named in the header. It may be nil.
	Access *acl.Call
	// Context ends when the connection closes.
	Context context.Context
	// Remote is the address for access control and audit logs. Claimed, if set, is the one to show
	// as the client's; any peer can choose it with a PROXY header.
	Remote, Claimed netip.AddrPort
	// Forwarded means that the client is connected to another node.
	Forwarded bool
	// Seeks belongs to the connection.
	Seeks *fetch.Seeks
	// Later makes the response asynchronous. The processor calls Later, returns Pending, and then
	// calls the returned function once, from any goroutine.
	Later func() func(wire.Reply)
	// Fetched is set by a processor that has failed, without any effect, because it needs the tier.
	// The request is usually served again when the channel is closed.
	Fetched <-chan struct{}
	// Delay is set by a processor whose client is over its quota, and is to be slowed for so long.
	Delay time.Duration
	// Lent is set by a processor whose reply has its body in a pooled buffer. The buffer goes back
	// to the pool when the reply has been encoded.
	Lent *buffer.Buffer

	hasHidden bool // see hides
}

// hides reports whether a response must leave out how a group consumes a topic. If so, the response
// gets a remark, so that a tool does not take it for complete.
func (r *Request) hides(group, topic string) bool {
	isHidden := !r.Access.MaySee(group, topic)
	r.hasHidden = r.hasHidden || isHidden
	return isHidden
}

// awaits reports whether err is a *store.PendingError, and if so sets Fetched.
func (r *Request) awaits(err error) bool {
	store.ChargeFetch(err, r.Access.Account())
	r.Fetched = store.Pending(err)
	return r.Fetched != nil
}

// unreadable returns the response for an error of the store.
func (r *Request) unreadable(err error) wire.Reply {
	r.awaits(err)
	return failure(wire.ResponseSystemError, "the store cannot be read: "+err.Error())
}

// Pending is returned by a processor that has called Request.Later.
var Pending = wire.Reply{None: true}

// Processor serves one request code.
type Processor func(*Request) wire.Reply

// typed makes a Processor of a function that takes the decoded header. A request whose header does
// not decode is rejected before serve runs. A processor that needs defaults in its header, or has
// its own response for a missing field, decodes the header itself.
func typed[H any](serve func(*Request, H) wire.Reply) Processor {
	return func(r *Request) wire.Reply {
		var h H
		if err := wire.DecodeHeader(r.Cmd, &h); err != nil {
			return wire.ReplyOf(err)
		}
		return serve(r, h)
	}
}

// service is the receiver of all processors.
type service struct {
	Deps
	settingsChanged atomic.Int64   // time of the last change of settings
	assignments     *account.Slots // the assignments that wait for a name server
	assigning       sync.Mutex     // lets one such assignment at a time build its response
	syncWaiters     *account.Slots // see respondAfter
	restoring       loop.Mutex     // see restoreTopic
	cold            coldThresholds
}

// Processors returns the processors by request code.
func Processors(d Deps) map[wire.RequestCode]Processor {
	s := &service{Deps: d, cold: coldThresholds{byGroup: map[string]int64{}}}
	s.assignments = account.NewSlots(account.Shares{Limit: assignmentsMax})
	s.syncWaiters = account.NewSlots(account.Shares{Limit: syncWaitersMax})
	processors := s.functions()
	for code, process := range processors {
		row := code.Row()
		processors[code] = func(r *Request) wire.Reply { return s.serve(row, process, r) }
	}
	return processors
}

// serve runs a processor under the rules in the row of its code.
func (s *service) serve(row *wire.SupportedCode, process Processor, r *Request) wire.Reply {
	if row.Has(wire.NeedsACL2) && !s.Access.Manages() {
		reply := wire.NotSupported(row.Code)
		reply.Remark += ": " + wire.RemarkACL2Off
		return reply
	}
	// The role is checked for each request, because a slave can be promoted while it runs.
	if row.ServedBy == wire.ByMaster && !s.Replication.IsMaster() {
		return statelog.ErrNotMaster.Reply()
	}

	switch row.Charges {
	case wire.StateRecords:
		if err := s.Writes.AdmitChange(r.Access.Account()); err != nil {
			return err.Reply()
		}
	case wire.ReturnedMessages:
		return s.chargeReturnedMessages(process, r)
	}
	reply := process(r)
	if r.hasHidden && reply.Code == wire.ResponseSuccess {
		reply.Remark = wire.RemarkHidden
	}
	return reply
}

// functions has an entry for each row of the broker that runs on a worker.
func (s *service) functions() map[wire.RequestCode]Processor {
	return map[wire.RequestCode]Processor{
		wire.RequestQueryMessage:                         typed(s.queryMessage),
		wire.RequestQueryConsumerOffset:                  typed(s.queryOffset),
		wire.RequestUpdateConsumerOffset:                 s.updateOffset,
		wire.RequestUpdateAndCreateTopic:                 typed(s.updateTopic),
		wire.RequestUpdateAndCreateStaticTopic:           typed(s.updateStaticTopic),
		wire.RequestUpdateAndCreateTopicList:             s.updateTopicList,
		wire.RequestGetAllTopicConfig:                    typed(s.allTopicConfig),
		wire.RequestUpdateBrokerConfig:                   s.updateConfig,
		wire.RequestGetBrokerConfig:                      s.getConfig,
		wire.RequestGetBrokerRuntimeInfo:                 s.runtimeInfo,
		wire.RequestGetStalls:                            s.getStalls,
		wire.RequestSearchOffsetByTimestamp:              typed(s.searchOffset),
		wire.RequestGetMaxOffset:                         typed(s.maxOffset),
		wire.RequestGetMinOffset:                         typed(s.minOffset),
		wire.RequestGetEarliestMsgStoreTime:              typed(s.earliestStoreTime),
		wire.RequestViewMessageByID:                      typed(s.viewMessage),
		wire.RequestHeartBeat:                            s.heartbeat,
		wire.RequestUnregisterClient:                     typed(s.unregisterClient),
		wire.RequestConsumerSendMsgBack:                  typed(s.sendBack),
		wire.RequestGetConsumerListByGroup:               typed(s.consumerList),
		wire.RequestEndTransaction:                       typed(s.endTransaction),
		wire.RequestLockBatchMQ:                          s.lockQueues,
		wire.RequestUnlockBatchMQ:                        s.unlockQueues,
		wire.RequestGetAllConsumerOffset:                 typed(s.allOffsets),
		wire.RequestGetAllDelayOffset:                    s.allDelayOffsets,
		wire.RequestGetTimerCheckPoint:                   s.timerCheckpoint,
		wire.RequestGetTimerMetrics:                      s.timerMetrics,
		wire.RequestRecallMessage:                        typed(s.recallMessage),
		wire.RequestCheckClientConfig:                    s.checkClientConfig,
		wire.RequestUpdateAndCreateSubscriptionGroup:     s.updateGroup,
		wire.RequestGetAllSubscriptionGroupConfig:        typed(s.allGroupConfig),
		wire.RequestGetTopicStatsInfo:                    typed(s.topicStats),
		wire.RequestGetConsumerConnectionList:            typed(s.consumerConnections),
		wire.RequestGetProducerConnectionList:            typed(s.producerConnections),
		wire.RequestDeleteSubscriptionGroup:              typed(s.deleteGroup),
		wire.RequestDeleteTopicInBroker:                  s.deleteTopic,
		wire.RequestDeleteTopicInBrokerList:              s.deleteTopicList,
		wire.RequestDeleteSubscriptionGroupList:          s.deleteGroupList,
		wire.RequestCleanExpiredConsumeQueue:             s.cleanExpiredQueues,
		wire.RequestCleanUnusedTopic:                     s.cleanUnusedTopics,
		wire.RequestDeleteExpiredCommitLog:               s.deleteExpiredLog,
		wire.RequestUpdateAndCreateSubscriptionGroupList: s.updateGroupList,
		wire.RequestQueryTopicConsumeByWho:               typed(s.topicConsumeByWho),
		wire.RequestGetConsumeStats:                      typed(s.consumeStats),
		wire.RequestGetBrokerConsumeStats:                typed(s.brokerConsumeStats),
		wire.RequestQueryConsumeTimeSpan:                 typed(s.consumeTimeSpan),
		wire.RequestInvokeBrokerToResetOffset:            typed(s.resetOffset),
		wire.RequestRedeliver:                            typed(s.redeliver),
		wire.RequestUnsubscribeGroup:                     typed(s.unsubscribeGroup),
		wire.RequestSkipRetries:                          typed(s.skipRetries),
		wire.RequestUnblockQueue:                         typed(s.unblockQueue),
		wire.RequestRestoreTopic:                         typed(s.restoreTopic),
		wire.RequestMarkDeadLetter:                       typed(s.markDeadLetter),
		wire.RequestCloneGroupOffset:                     typed(s.cloneOffset),
		wire.RequestQueryCorrectionOffset:                typed(s.correctionOffsets),
		wire.RequestInvokeBrokerToGetConsumerStatus:      typed(s.consumerStatus),
		wire.RequestGetConsumerRunningInfo:               typed(s.runningInfo),
		wire.RequestConsumeMessageDirectly:               typed(s.consumeDirectly),
		wire.RequestViewBrokerStatsData:                  typed(s.viewStats),
		wire.RequestQueryConsumeQueue:                    typed(s.queryConsumeQueue),
		wire.RequestGetSystemTopicListFromBroker:         s.systemTopics,
		wire.RequestGetAllProducerInfo:                   s.allProducers,
		wire.RequestQueryTopicsByConsumer:                typed(s.topicsByConsumer),
		wire.RequestQuerySubscriptionByConsumer:          typed(s.subscriptionByConsumer),
		wire.RequestGetTopicConfig:                       typed(s.topicConfig),
		wire.RequestGetSubscriptionGroupConfig:           typed(s.groupConfig),
		wire.RequestResumeCheckHalfMessage:               typed(s.resumeCheckHalfMessage),
		wire.RequestUpdateAndGetGroupForbidden:           typed(s.groupForbidden),
		wire.RequestQueryAssignment:                      s.queryAssignment,
		wire.RequestSetMessageRequestMode:                s.setRequestMode,
		wire.RequestGetAllMessageRequestMode:             s.allRequestModes,
		wire.RequestBatchAckMessage:                      s.batchAckMessage,
		wire.RequestPeekMessage:                          typed(s.peekMessage),
		wire.RequestPollingInfo:                          typed(s.pollingInfo),
		wire.RequestLiteSubscriptionCtl:                  s.liteSubscriptionCtl,
		wire.RequestGetBrokerLiteInfo:                    s.brokerLiteInfo,
		wire.RequestGetParentTopicInfo:                   typed(s.parentTopicInfo),
		wire.RequestGetLiteTopicInfo:                     typed(s.liteTopicInfo),
		wire.RequestGetLiteClientInfo:                    s.liteClientInfo,
		wire.RequestGetLiteGroupInfo:                     typed(s.liteGroupInfo),
		wire.RequestTriggerLiteDispatch:                  typed(s.triggerLiteDispatch),
		wire.RequestResetMasterFlushOffset:               s.resetMasterFlushOffset,
		wire.RequestUpdateColdDataFlowCtrConfig:          s.updateColdThresholds,
		wire.RequestRemoveColdDataFlowCtrConfig:          s.removeColdThreshold,
		wire.RequestGetColdDataFlowCtrInfo:               s.coldDataInfo,
		wire.RequestSetCommitLogReadMode:                 typed(s.setReadMode),
		wire.RequestCheckRocksDBCQWriteProgress:          s.checkQueueProgress,
		wire.RequestExportRocksDBConfigToJSON:            s.exportConfig,
		wire.RequestPopRollback:                          s.exportPopRecords,
		wire.RequestAuthCreateUser:                       typed(s.putUser),
		wire.RequestAuthUpdateUser:                       typed(s.putUser),
		wire.RequestAuthDeleteUser:                       typed(s.deleteUser),
		wire.RequestAuthGetUser:                          typed(s.getUser),
		wire.RequestAuthListUser:                         typed(s.listUsers),
		wire.RequestAuthCreateACL:                        typed(s.putACL),
		wire.RequestAuthUpdateACL:                        typed(s.putACL),
		wire.RequestAuthDeleteACL:                        typed(s.deleteACL),
		wire.RequestAuthGetACL:                           typed(s.getACL),
		wire.RequestAuthListACL:                          typed(s.listACLs),
		wire.RequestSwitchTimerEngine:                    typed(s.switchTimerEngine),
		wire.RequestExchangeBrokerHAInfo:                 s.haInfo,
		wire.RequestForwardConnection:                    forwardAgain,
		wire.RequestGetBrokerHAStatus:                    s.haStatus,
		wire.RequestGetBrokerEpochCache:                  s.epochCache,
		wire.RequestGetSnapshot:                          typed(s.snapshot),
		wire.RequestGetBackupSnapshot:                    typed(s.backupSnapshot),
		wire.RequestReadLog:                              typed(s.readLog),
		wire.RequestUpdateQuota:                          typed(s.updateQuota),
		wire.RequestListQuotas:                           s.listQuotas,
		wire.RequestGetConsoleView:                       typed(s.consoleView),
		wire.RequestListTimers:                           typed(s.listTimers),
		wire.RequestViewPending:                          typed(s.viewPending),
		wire.RequestEndPending:                           typed(s.endPending),
		wire.RequestListTransactions:                     typed(s.listTransactions),
		wire.RequestSetRetirement:                        typed(s.setRetirement),
		wire.RequestGetBacklog:                           s.getBacklog,
		wire.RequestGetCatalogStatus:                     s.catalogStatus,
		wire.RequestCompareWithCatalog:                   s.compareWithCatalog,
		wire.RequestAdoptIntoCatalog:                     s.adoptIntoCatalog,
		wire.RequestDiagnoseGroup:                        typed(s.diagnoseGroup),
		wire.RequestDrainBroker:                          typed(s.drain),
		wire.RequestNotifyBrokerRoleChanged:              s.roleChanged,
	}
}

// noFields is a header that encodes as an empty extFields map, which some Apache responses have.
type noFields struct{}

func success(header any, body []byte) wire.Reply {
	return wire.Reply{Code: wire.ResponseSuccess, Header: header, Body: body}
}

func failure(code wire.ResponseCode, remark string) wire.Reply {
	return wire.Reply{Code: code, Remark: remark}
}

func replyOf(r *wire.Error) wire.Reply {
	if r == nil {
		return success(nil, nil)
	}
	return r.Reply()
}

// replyToChange is replyOf for an administrator's change. If the change has succeeded, it logs text
// with attrs and the administrator's address. It logs a rejection too, because some tools ignore
// the response and report success.
func (s *service) replyToChange(r *Request, rejection *wire.Error, text string, attrs ...any) wire.Reply {
	if rejection == nil {
		s.Logger.Info(text, append(attrs, "remote", r.Remote)...)
	} else {
		s.Logger.Warn("rejected an administrator's change", "request", r.Cmd.Row().Name, "err", rejection.Remark, "remote", r.Remote)
	}
	return replyOf(rejection)
}

// jsonReply is a success with a body in standard JSON, for the requests that only peregrine has.
func jsonReply(value any) wire.Reply {
	body, _ := json.Marshal(value) // cannot fail: only strings and numbers
	return success(nil, body)
}

// missing reports whether err is about a missing header field, and returns its name.
func missing(err error) (field string, ok bool) {
	if headerErr, ok := errors.AsType[*wire.HeaderError](err); ok && headerErr.Reason == wire.ReasonMissing {
		return headerErr.Field, true
	}
	return "", false
}
