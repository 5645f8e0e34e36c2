// Package upstream is what a slave asks of its master outside the log, whether that is peregrine or
// Apache RocketMQ.
package upstream

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	"peregrine/broker/tables/offsets"
	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

const timeout = 10 * time.Second

// Master is a connection to a master's Remoting port, made on demand. It is not safe for concurrent
// use.
type Master struct {
	Addr     string
	Security client.Security
	// Fallback, if not nil, is tried when the master refuses the credentials in Security.
	Fallback *wire.Credentials
	// IsNode is set by each request: the master has proved to be a node of the cluster.
	IsNode bool
	pool   *client.Pool // made by the first request
}

// Close closes the connection.
func (m *Master) Close() {
	if m.pool != nil {
		m.pool.Close()
	}
}

// Call sends a request without a body. The error for a response code other than success wraps a
// *client.ResponseError.
func (m *Master) Call(ctx context.Context, code wire.RequestCode, header any) (*wire.Command, error) {
	return m.Do(ctx, client.Request{Code: code, Header: header})
}

// Do is Call for any request.
func (m *Master) Do(ctx context.Context, r client.Request) (*wire.Command, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	response, err := m.send(ctx, r)
	if e, ok := errors.AsType[*client.ResponseError](err); ok && e.Code == wire.ResponseNoPermission && m.Fallback != nil {
		m.swapCredentials()
		response, err = m.send(ctx, r)
	}
	if _, responded := errors.AsType[*client.ResponseError](err); err != nil && !responded {
		m.Close() // the next request dials again
	}
	return response, err
}

// swapCredentials keeps the refused ones, because the master may yet change to those.
func (m *Master) swapCredentials() {
	refused := m.Security.Credentials
	m.Security.Credentials = *m.Fallback
	m.Fallback = &refused
	m.Close()
	m.pool = nil
}

func (m *Master) send(ctx context.Context, r client.Request) (*wire.Command, error) {
	if m.pool == nil {
		// With NoRedial, a master that restarts between two requests makes the second one fail.
		m.pool = client.NewPool(client.PoolOptions{Security: m.Security, Timeout: timeout, NoRedial: true, PhysicalQueues: true})
	}
	conn, err := m.pool.Get(ctx, m.Addr)
	if err != nil {
		return nil, err
	}
	m.IsNode = conn.IsNode()
	return conn.Call(ctx, r.Code, r.Header, r.Body)
}

// Optional returns the body of a response, or nil if the master does not support the request.
func (m *Master) Optional(ctx context.Context, code wire.RequestCode) ([]byte, error) {
	response, err := m.Call(ctx, code, nil)
	if e, ok := errors.AsType[*client.ResponseError](err); ok && e.Code == wire.ResponseRequestCodeNotSupported {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	return response.Body, nil
}

// Decode is Call, and fills responseHeader and body, each of which may be nil.
func (m *Master) Decode(ctx context.Context, code wire.RequestCode, header, responseHeader, body any) error {
	response, err := m.Call(ctx, code, header)
	if err == nil && responseHeader != nil {
		err = wire.DecodeHeader(response, responseHeader)
	}
	if err == nil && body != nil {
		err = wire.DecodeBody(response.Body, body)
	}
	return err
}

// Info is a part of the response to GET_BROKER_RUNTIME_INFO.
type Info struct {
	First, End   message.PhyOffset // of the log
	OwedFrom     message.PhyOffset // see store.Store.OwedFrom; 0 if the master does not tell
	OwedByHolder string            // only from InfoWithHolders
	Synced       message.PhyOffset // up to where the log is on the master's disk; likewise
	Forks        string            // see store.Store.Forks
	Boot         string            // differs after a restart
	Active       bool              // false while a master is still taking over
	// Logs is set if the master keeps its tables in the state log. History is their origin, and is
	// empty until it has taken over.
	Logs    bool
	History string
	// Time is the master's clock, or 0 if it does not tell. Clocks is its store.Clocks.
	Time   message.Millis
	Clocks string
}

// Info returns the master's state.
func (m *Master) Info(ctx context.Context) (Info, error) { return m.info(ctx, nil) }

// InfoWithHolders is Info with store.Store.OwedByHolder.
func (m *Master) InfoWithHolders(ctx context.Context) (Info, error) {
	return m.info(ctx, &struct {
		ByHolder bool `wire:"peregrineOwedByHolder"`
	}{true})
}

func (m *Master) info(ctx context.Context, header any) (Info, error) {
	var info wire.KVTable
	if err := m.Decode(ctx, wire.RequestGetBrokerRuntimeInfo, header, nil, &info); err != nil {
		return Info{}, err
	}
	first, firstErr := strconv.ParseInt(info.Table["commitLogMinOffset"], 10, 64)
	end, endErr := strconv.ParseInt(info.Table["commitLogMaxOffset"], 10, 64)
	if firstErr != nil || endErr != nil {
		return Info{}, errors.New("the master's runtime information lacks the first or last offset of its commit log")
	}
	history, logs := info.Table["stateHistory"]
	now, _ := strconv.ParseInt(info.Table["peregrineTime"], 10, 64)
	owedFrom, _ := strconv.ParseInt(info.Table["peregrineOwedFrom"], 10, 64)
	synced, _ := strconv.ParseInt(info.Table["peregrineSynced"], 10, 64)
	return Info{
		First: message.PhyOffset(max(first, 0)), End: message.PhyOffset(max(end, 0)), Active: info.Table["brokerActive"] != "false",
		Logs: logs, History: history, Time: message.Millis(now), Clocks: info.Table["peregrineClocks"],
		OwedFrom: message.PhyOffset(owedFrom), Synced: message.PhyOffset(synced), Forks: info.Table["peregrineForks"],
		Boot: info.Table["bootTimestamp"], OwedByHolder: info.Table[wire.RuntimeOwedByHolder],
	}, nil
}

// HAAddr returns the address of the master's HA port. It fails while the broker is no master.
func (m *Master) HAAddr(ctx context.Context) (string, error) {
	var h wire.ExchangeHAInfoResponseHeader
	if err := m.Decode(ctx, wire.RequestExchangeBrokerHAInfo, nil, &h, nil); err != nil {
		return "", err
	} else if h.MasterHAAddress == nil {
		return "", fmt.Errorf("%s is not the master yet", m.Addr)
	}
	return *h.MasterHAAddress, nil
}

// PassOn sends the offsets that consumers have committed on this slave.
func (m *Master) PassOn(ctx context.Context, table *offsets.Table) error {
	return table.PassOn(func(key offsets.Key, offset message.QueueOffset) error { return m.passOn(ctx, table, key, offset) })
}

// passOn tells a master that has come back how far a consumer got on this slave meanwhile, unless
// the consumer has got further on the master since.
func (m *Master) passOn(ctx context.Context, table *offsets.Table, key offsets.Key, offset message.QueueOffset) error {
	var known wire.OffsetResponseHeader
	err := m.Decode(ctx, wire.RequestQueryConsumerOffset, wire.QueryConsumerOffsetRequestHeader{
		ConsumerGroup: key.Group, Topic: key.Topic, QueueID: int32(key.QueueID), SetZeroIfNotFound: new(false)}, &known, nil)
	if err == nil && known.Offset >= int64(offset) {
		table.Set(key.Group, key.Topic, key.QueueID, message.QueueOffset(known.Offset))
		return nil
	}
	if err != nil && !isRefusedForGood(err) {
		return err
	}
	_, err = m.Call(ctx, wire.RequestUpdateConsumerOffset, wire.UpdateConsumerOffsetRequestHeader{
		ConsumerGroup: key.Group, Topic: key.Topic, QueueID: int32(key.QueueID), CommitOffset: int64(offset)})
	if isRefusedForGood(err) {
		return nil // the group or the topic has been deleted
	}
	return err
}

// isRefusedForGood reports whether the master has rejected a request, and would do so again. A
// master that is only busy may still have a later offset, which the slave must not overwrite.
func isRefusedForGood(err error) bool {
	rejection, ok := errors.AsType[*client.ResponseError](err)
	return ok && !rejection.Code.IsTemporary()
}
