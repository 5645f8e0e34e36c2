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
	"time"

	"peregrine/internal/message"
	"peregrine/wire"
	"peregrine/wire/client"
)

const (
	// queryMax is the default of maxMsgsNumBatch, the most that Apache RocketMQ returns for a key.
	queryMax = 64
	// queryBytesMax bounds the messages that a query holds of one broker. A broker returns the
	// newest first, so none can be printed before the oldest has arrived.
	queryBytesMax = 512 << 20
)

var (
	errIndexIncomplete = errors.New(wire.RemarkIndexIncomplete)
	errMoreMessages    = errors.New("there are more messages than one search can hold; give a shorter time range with --from and --to")
)

// ErrNoMessage marks the error of FindByID for an id that no stored message has.
var ErrNoMessage = errors.New("no message")

// KeyQuery selects the messages of a topic that have a key or an id.
type KeyQuery = wire.QueryMessageRequestHeader

// The values of KeyQuery.IndexType.
const byKey, byID = "K", "U"

func newQuery(topic, key, indexType string) KeyQuery {
	// Leave out UniqueKeyQuery, because RocketMQ 4.9 rejects a signature that covers that field.
	return KeyQuery{Topic: topic, Key: key, IndexType: &indexType, MaxNum: wire.QueryPageMax,
		EndTimestamp: math.MaxInt64, Before: math.MaxInt64}
}

// NewKeyQuery returns the query for a key. from and to are the first and the last store time, as in
// a Position, and may be empty.
func NewKeyQuery(topic, key, from, to string) (KeyQuery, error) {
	q := newQuery(topic, key, byKey)
	err := cmp.Or(ParseTime(from, &q.BeginTimestamp), ParseTime(to, &q.EndTimestamp))
	if err == nil && q.BeginTimestamp > q.EndTimestamp {
		err = Usagef("the time range ends before it begins; give the earlier time first")
	}
	return q, err
}

// isMatch is needed because Apache RocketMQ also returns messages whose keys only have the same
// hash, and compares times only to the second.
func isMatch(q *KeyQuery, r *Record) bool {
	hasKey := r.ID() == q.Key
	if *q.IndexType == byKey {
		hasKey = message.HasKey(r.Properties, q.Key)
	}
	return hasKey && string(r.Topic) == q.Topic && q.BeginTimestamp <= int64(r.StoreTimestamp) && int64(r.StoreTimestamp) <= q.EndTimestamp
}

// query returns the messages of one broker that q selects, newest first. It reads them page by
// page, and waits for an index that is catching up. An error means that others may be missing; it
// comes with the messages found so far. A Session stops after one page, with errMoreMessages.
func (c *Client) query(ctx context.Context, b Server, q KeyQuery) (found []*Record, _ error) {
	page, held := q, 0
	// Apache RocketMQ compares with a time that it has rounded down by up to a second.
	page.BeginTimestamp = max(q.BeginTimestamp-time.Second.Milliseconds(), 0)
	for page.Before > 0 {
		response, incomplete, err := c.awaitIndex(ctx, b, client.Request{Code: wire.RequestQueryMessage, Header: page})
		if err != nil {
			return found, err
		}
		records, err := parseRecords(b, response.Body)
		for _, r := range slices.Backward(records) {
			if int64(r.PhyOffset) < page.Before && isMatch(&q, r) {
				found = append(found, r)
			}
		}
		held += len(response.Body)

		isCut := string(response.Remark) == wire.RemarkQueryLimit
		switch code := wire.ResponseCode(response.Code); {
		case code != wire.ResponseSuccess && code != wire.ResponseQueryNotFound:
			return found, rejectionOf(b, response)
		case len(records) == 0, incomplete != nil:
			return found, cmp.Or(err, incomplete)
		case len(response.Remark) > 0 && !isCut:
			return found, fmt.Errorf("%s: %w: %.200s", b, errIndexIncomplete, response.Remark)
		case len(records) < queryMax && !isCut:
			return found, nil
		case held >= queryBytesMax, c.inSession() && len(found) > 0:
			return found, errMoreMessages
		case int64(records[0].PhyOffset) < page.Before:
			page.Before = int64(records[0].PhyOffset)
		case int64(records[0].StoreTimestamp) < page.EndTimestamp:
			// The broker ignores Before, as Apache RocketMQ does, so go on by time. That is not the
			// first choice, because any number of messages can have the same time.
			page.EndTimestamp = int64(records[0].StoreTimestamp)
		default:
			return found, fmt.Errorf(`%s returns only the newest messages of one second; read the others with "peregrine consume"`, b)
		}
	}
	return found, nil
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

// QueryAll returns the messages that q selects on the brokers of a route, by store time. An error
// means that others may be missing; it comes with the messages that were found.
func (c *Client) QueryAll(ctx context.Context, route []Placement, q KeyQuery) ([]*Record, error) {
	lists, err := Each(route, func(p Placement) ([]*Record, error) { return c.query(ctx, p.Broker, q) })
	return slices.SortedFunc(slices.Values(slices.Concat(lists...)), compareStored), err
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

// NotFoundHint explains why a search by key or id may find nothing.
const NotFoundHint = "the message may have expired, or not be due or indexed yet"

// FindByID returns the messages with an id. There is at least one. An offset id and a producer's id
// look alike, so it first tries id as an offset id, and then searches the index for it.
func (c *Client) FindByID(ctx context.Context, topic, id string) ([]*Record, error) {
	route, err := c.Route(ctx, topic)
	if err != nil {
		return nil, err
	}
	records, err := c.viewAll(ctx, BrokersOf(route), topic, id)
	if err != nil || len(records) > 0 {
		return records, err
	}
	records, err = c.QueryAll(ctx, route, newQuery(topic, id, byID))
	if len(records) > 0 && (errors.Is(err, errIndexIncomplete) || errors.Is(err, errMoreMessages)) {
		c.note("warning: there may be more copies of the message than these %d", len(records))
		return records, nil
	} else if err == nil && len(records) == 0 {
		err = fmt.Errorf("topic %s has %w with the id %.255q; %s", topic, ErrNoMessage, id, NotFoundHint)
	}
	return records, err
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
