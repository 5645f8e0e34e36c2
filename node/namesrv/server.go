// Package namesrv implements the name server: broker registration, topic routes and a small
// key-value table. It mirrors DefaultRequestProcessor, ClientRequestProcessor, RouteInfoManager and
// KVConfigManager of Apache RocketMQ 5.5.0.
//
// The embedded broker registers through method calls and never expires. Remote brokers are removed
// when they time out or disconnect. The package does no I/O of its own: connections are opaque
// comparable values and files are accessed through [Storage].
//
// All methods are safe for concurrent use. They may parse large bodies or write files, so event
// loops must not call them. The lock order is Server.files, then Server.mu, which is not held
// during file I/O.
package namesrv

import (
	"log/slog"
	"net/netip"
	"sync"
	"sync/atomic"

	"peregrine/internal/budget"
	"peregrine/internal/loop"
	"peregrine/internal/message"
	"peregrine/wire"
)

// Storage persists one small file. Load returns nil if it does not exist, and may fall back to a
// backup if valid rejects the contents. Save replaces the contents durably.
type Storage interface {
	Load(valid func([]byte) error) ([]byte, error)
	Save(data []byte) error
}

// Options configures a Server.
type Options struct {
	KV       Storage // kvConfig.json
	Settings Storage // settings changed by UPDATE_NAMESRV_CONFIG
	// Facts are read-only entries, such as listenPort, that GET_NAMESRV_CONFIG returns with the
	// settings.
	Facts map[string]string
	// Initial are settings from the command line or a file. They override the stored ones.
	Initial map[string]string
	Ledgers *budget.Ledgers // optional
	// Close, if not nil, closes the connection of an expired broker, or of a client that should ask
	// another name server.
	Close func(conn any, reason string)
	// Vouches, if not nil, asks the controller of this process whether the broker at addr, which
	// claims an epoch, is the master of its broker name. It may block for a moment.
	Vouches func(broker, addr string, epoch int64) (isMaster, known bool)
	// CutOff, if not nil, reports whether this process has lost touch with the controllers, so that
	// its routes may be out of date. It may block for a moment.
	CutOff func() bool
	// BeforeRoute, if not nil, may create a topic whose route a client asks for. It may block.
	BeforeRoute func(topic string)
	// DirectAddr, if not nil, returns the host:port at which a client reaches the embedded broker,
	// or "" for the registered one.
	DirectAddr func(client netip.Addr) string
	// Registered, if not nil, gets the address in each registration of another process.
	Registered func(addr string)
	Logger     *slog.Logger
	Now        func() message.Millis
}

// Server is a name server.
type Server struct {
	o            Options
	memory       *budget.Pool // of the routes of remote brokers
	reconfigured loop.Signal  // restarts the timer of Run
	codes        map[wire.RequestCode]func(*call) wire.Reply
	warmUp       atomic.Pointer[warmUp] // nil outside of one

	files sync.Mutex // held while a file is written

	mu       sync.RWMutex // guards the fields below
	routes   routeTable
	kv       kvTable
	settings settings
	embedded *embedded
	// withdrawn is the name of the embedded broker from UnregisterEmbedded until it registers
	// again.
	withdrawn string
	// successorDue is when the embedded broker stops waiting for a successor to take id 0 from it.
	successorDue message.Millis
	stopping     bool
	// rejectedMasters has at most departedMax entries, each for another broker name.
	rejectedMasters []rejectedMaster
}

// rejectedMaster is a broker that has tried to register as a master without being elected. It may
// serve under other controllers, as an old region does that starts again after a promotion.
type rejectedMaster struct {
	broker, addr string
	time         message.Millis
}

// call is one request.
type call struct {
	cmd    *wire.Command
	conn   any
	remote netip.AddrPort
}

// typed makes a handler of a function that takes the decoded header. A request whose header does
// not decode is rejected before serve runs.
func typed[H any](serve func(*call, H) wire.Reply) func(*call) wire.Reply {
	return func(c *call) wire.Reply {
		var h H
		if err := wire.DecodeHeader(c.cmd, &h); err != nil {
			return wire.ReplyOf(err)
		}
		return serve(c, h)
	}
}

// New returns a name server, loading the stored KV table and settings.
func New(o Options) (*Server, error) {
	s := &Server{o: o, routes: newRouteTable(), settings: defaultSettings(), memory: o.Ledgers.Open(budget.Routes),
		reconfigured: loop.NewSignal()}
	if err := s.loadKV(); err != nil {
		return nil, err
	}
	if err := s.loadSettings(o.Initial); err != nil {
		return nil, err
	}
	s.codes = map[wire.RequestCode]func(*call) wire.Reply{
		wire.RequestPutKVConfig:                   s.putKV,
		wire.RequestGetKVConfig:                   typed(s.getKV),
		wire.RequestDeleteKVConfig:                typed(s.deleteKV),
		wire.RequestGetKVListByNamespace:          typed(s.listKV),
		wire.RequestRegisterBroker:                typed(s.registerBroker),
		wire.RequestUnregisterBroker:              typed(s.unregisterBroker),
		wire.RequestBrokerHeartbeat:               typed(s.brokerHeartbeat),
		wire.RequestQueryDataVersion:              typed(s.queryDataVersion),
		wire.RequestGetBrokerMemberGroup:          typed(s.brokerMemberGroup),
		wire.RequestGetRouteInfoByTopic:           typed(s.routeInfo),
		wire.RequestGetBrokerClusterInfo:          s.clusterInfo,
		wire.RequestWipeWritePermOfBroker:         typed(s.wipeWritePerm),
		wire.RequestAddWritePermOfBroker:          typed(s.addWritePerm),
		wire.RequestGetAllTopicListFromNameServer: s.allTopics,
		wire.RequestGetTopicsByCluster:            typed(s.topicsByCluster),
		wire.RequestGetSystemTopicListFromNS:      s.systemTopics,
		wire.RequestGetUnitTopicList:              s.topicsByFlag(wire.TopicSysFlagUnit, 0),
		wire.RequestGetHasUnitSubTopicList:        s.topicsByFlag(wire.TopicSysFlagUnitSub, 0),
		wire.RequestGetHasUnitSubUnUnitTopicList:  s.topicsByFlag(wire.TopicSysFlagUnitSub, wire.TopicSysFlagUnit),
		wire.RequestDeleteTopicInNamesrv:          typed(s.deleteTopic),
		wire.RequestRegisterTopicInNamesrv:        typed(s.registerTopic),
		wire.RequestUpdateNamesrvConfig:           s.updateConfig,
		wire.RequestGetNamesrvConfig:              s.getConfig,
	}
	return s, nil
}

// Counts returns the sizes of the tables.
func (s *Server) Counts() (brokers, routes, kvBytes int) {
	s.mu.RLock()
	defer s.mu.RUnlock()
	return len(s.routes.live), s.routes.pairs, s.kv.bytes()
}

// Process serves one request. conn is a comparable value that identifies the connection until
// ConnClosed. cmd is borrowed for the call.
func (s *Server) Process(cmd *wire.Command, conn any, remote netip.AddrPort) wire.Reply {
	serve := s.codes[wire.RequestCode(cmd.Code)]
	if serve == nil {
		return wire.NotSupported(wire.RequestCode(cmd.Code))
	}
	return serve(&call{cmd: cmd, conn: conn, remote: remote})
}

func success(header any, body []byte) wire.Reply {
	return wire.Reply{Code: wire.ResponseSuccess, Header: header, Body: body}
}

func failure(code wire.ResponseCode, remark string) wire.Reply {
	return wire.Reply{Code: code, Remark: remark}
}
