package admin

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

// queryMax is the default of maxMsgsNumBatch, the most that a broker returns for a key.
const queryMax = 64

var errIndexIncomplete = errors.New(wire.RemarkIndexIncomplete)

// query returns the newest messages of a topic on one broker that have the key or, if unique is
// set, the id. It waits for an index that is catching up. If that takes longer than the timeout, it
// returns what it has found with errIndexIncomplete.
func (c *Client) query(ctx context.Context, b Server, topic, key string, unique bool) ([]*Record, error) {
	// Leave out UniqueKeyQuery, because RocketMQ 4.9 rejects a signature that covers that field.
	h := wire.QueryMessageRequestHeader{Topic: topic, Key: key, MaxNum: queryMax, EndTimestamp: math.MaxInt64, IndexType: new("K")}
	if unique {
		h.IndexType = new("U")
	}
	response, incomplete, err := c.awaitIndex(ctx, b, client.Request{Code: wire.RequestQueryMessage, Header: h})
	if err != nil {
		return nil, err
	}
	if code := wire.ResponseCode(response.Code); code == wire.ResponseQueryNotFound {
		return nil, incomplete
	} else if code != wire.ResponseSuccess {
		return nil, rejectionOf(b, response)
	}
	records, err := parseRecords(b, response.Body)
	// Apache RocketMQ also returns messages whose keys only have the same hash.
	return slices.DeleteFunc(records, func(r *Record) bool {
		if unique {
			return string(r.Topic) != topic || r.ID() != key
		}
		return string(r.Topic) != topic || !slices.Contains(strings.Split(r.Property(message.PropertyKeys), " "), key)
	}), cmp.Or(err, incomplete)
}

// awaitIndex repeats a request while its response says that the index is catching up. If that takes
// longer than the timeout, incomplete matches errIndexIncomplete.
func (c *Client) awaitIndex(ctx context.Context, b Server, request client.Request) (response *wire.Command, incomplete, err error) {
	for deadline := time.Now().Add(c.options.Timeout); ; time.Sleep(stallPause) {
		response, err = c.do(ctx, b, request, 0)
		if err != nil || !bytes.Contains(response.Remark, []byte(wire.RemarkIndexIncomplete)) {
			return response, nil, err
		}
		if c.indexLags.Load() || time.Now().After(deadline) {
			c.indexLags.Store(true)
			return response, fmt.Errorf("%s: %w", b, errIndexIncomplete), nil
		}
	}
}

// QueryAll returns the newest messages on each broker of a route that have the key or, if unique is
// set, the id. It sorts them by store time.
func (c *Client) QueryAll(ctx context.Context, route []Placement, topic, key string, unique bool) ([]*Record, error) {
	var held atomic.Int64
	lists, err := Each(route, func(p Placement) ([]*Record, error) {
		records, err := c.query(ctx, p.Broker, topic, key, unique)
		for _, r := range records {
			if c.inSession() && held.Add(int64(r.Size)) > searchBytesMax {
				return nil, Usagef("the messages have more than %d MiB; choose a broker, to get fewer of them", searchBytesMax>>20)
			}
		}
		if errors.Is(err, errIndexIncomplete) {
			err = nil
		}
		return records, err
	})
	if c.indexLags.Load() {
		c.note("warning: a broker's index is catching up, so messages may be missing")
	}
	if slices.ContainsFunc(lists, func(list []*Record) bool { return len(list) >= queryMax }) {
		c.note("a broker returns only its newest %d messages with a key; there may be older ones", queryMax)
	}
	records := slices.Concat(lists...)
	slices.SortFunc(records, func(a, b *Record) int {
		return cmp.Or(cmp.Compare(a.StoreTimestamp, b.StoreTimestamp), cmp.Compare(a.PhyOffset, b.PhyOffset))
	})
	return records, err
}

// viewMessage returns the record that has an offset id on b, or nil if there is none.
func (c *Client) viewMessage(ctx context.Context, b Server, topic, offsetID string) (*Record, error) {
	_, phy, err := message.ParseOffsetMsgID([]byte(offsetID))
	if err != nil {
		return nil, nil
	}
	// An offset id contains a broker's address, but that address is never dialed, because the id is
	// untrusted input. Ask b even if its address differs from the id's, since it may have changed.
	response, err := c.Call(ctx, b, wire.RequestViewMessageByID, wire.ViewMessageRequestHeader{Topic: &topic, Offset: int64(phy)}, nil)
	if RejectedWith(err, wire.ResponseSystemError) {
		return nil, nil
	} else if err != nil {
		return nil, err
	}
	r := &Record{Broker: b}
	if message.ParseView(response.Body, &r.View) != nil || !strings.EqualFold(r.OffsetID(), offsetID) {
		// Apache RocketMQ returns whatever is at that log offset, even another message.
		return nil, nil
	}
	return r, nil
}

// FindByID returns the messages with an id. An offset id and a producer's id look alike, so it
// first tries id as an offset id, and then searches the index for it.
func (c *Client) FindByID(ctx context.Context, topic, id string) ([]*Record, error) {
	route, err := c.Route(ctx, topic)
	if err != nil {
		return nil, err
	}
	records, err := c.viewAll(ctx, BrokersOf(route), topic, id)
	if err != nil || len(records) > 0 {
		return records, err
	}
	return c.QueryAll(ctx, route, topic, id, true)
}

// viewAll is viewMessage for several brokers.
func (c *Client) viewAll(ctx context.Context, brokers []Server, topic, id string) ([]*Record, error) {
	records, err := Each(brokers, func(b Server) (*Record, error) {
		r, err := c.viewMessage(ctx, b, topic, id)
		if !namesPortOf(id, b) {
			// Ignore an error of this broker. The id is probably a producer's id or an offset id of
			// another broker, so the search goes on.
			return r, nil
		}
		return r, err
	})
	return slices.DeleteFunc(records, func(r *Record) bool { return r == nil }), err
}

// namesPortOf reports whether id is an offset id with the port of b. The host may be known by a
// name or a translated address, so it is not compared.
func namesPortOf(id string, b Server) bool {
	host, _, err := message.ParseOffsetMsgID([]byte(id))
	return err == nil && strings.HasSuffix(b.Addr, fmt.Sprint(":", host.AddrPort().Port()))
}
