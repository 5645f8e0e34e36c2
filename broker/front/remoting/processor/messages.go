package processor

import (
	"errors"
	"fmt"
	"strconv"

	"peregrine/broker/tables/acl"
	"peregrine/broker/tables/names"
	"peregrine/broker/tables/topics"
	"peregrine/internal/message"
	"peregrine/store"
	"peregrine/wire"
)

// Limits of queries.
const (
	// queryBytesMax keeps the records and the header of a response within one frame.
	queryBytesMax = wire.MaxFrameSize - 64<<10
	// indexLagReported is the index lag at which a response is marked incomplete. A small lag is
	// normal.
	indexLagReported = 16 << 20
)

// queryMessage serves QUERY_MESSAGE (12; QueryMessageProcessor.queryMessage). It returns the newest
// messages with a key, oldest first. Apache RocketMQ also returns hash collisions and lets the
// client filter them; here topic and key are compared.
func (s *service) queryMessage(r *Request, h wire.QueryMessageRequestHeader) wire.Reply {
	// This system topic holds messages that were sent to any topic. The permission Get is not
	// enough to read those, so require Sub.
	if topics.HoldsOthers(h.Topic) {
		if err := r.Access.For(acl.Sub).AuthorizeNames(nil, h.Topic); err != nil {
			return err.Reply()
		}
	}
	q := store.IndexQuery{Topic: h.Topic, Key: h.Key, Begin: message.Millis(h.BeginTimestamp), End: message.Millis(h.EndTimestamp),
		Max: min(int(h.MaxNum), s.Config.Get().MaxMsgsNumBatch), BytesMax: queryBytesMax, Before: message.PhyOffset(max(h.Before, 0)),
		SearchesMoved: true}
	if q.Before > 0 {
		q.Max = min(int(h.MaxNum), wire.QueryPageMax)
	}
	isUnique := h.UniqueKeyQuery != nil && *h.UniqueKeyQuery
	switch {
	case h.IndexType != nil && *h.IndexType == "T":
		q.Kind = store.IndexTag
	case isUnique:
		q.Kind = store.IndexUnique
		q.Max = s.Config.Get().DefaultQueryMaxNum
	case h.IndexType != nil && *h.IndexType == "U":
		q.Kind = store.IndexUnique
	}
	switch {
	case h.MaxNum < 0 && !isUnique:
		// Apache RocketMQ fails here too, when it allocates a list of negative size.
		return failure(wire.ResponseSystemError, "maxNum is negative: "+strconv.Itoa(int(h.MaxNum)))
	case h.Topic == "":
		return queryNotFound("topic is empty or missing")
	case h.Key == "":
		return queryNotFound("key is empty or missing")
	case q.Max <= 0:
		return queryNotFound("maxNum is " + strconv.Itoa(int(h.MaxNum)))
	case q.Begin > q.End:
		return queryNotFound(fmt.Sprintf("beginTimestamp %d is after endTimestamp %d", h.BeginTimestamp, h.EndTimestamp))
	}
	// Read the lag before the query. The query may miss records that are indexed while it runs, and
	// a later reading would no longer show them as lag.
	lag, rebuilding := s.Engine.IndexLag()
	found, err := s.Store.Query(q)
	if err != nil {
		if !r.awaits(err) {
			s.Logger.Error("query by key failed", "topic", names.Quote(h.Topic), "err", err)
		}
		return failure(wire.ResponseSystemError, "the index cannot be read: "+err.Error())
	}
	if found == nil {
		return failure(wire.ResponseSystemError, "queries by key are switched off: indexFileReadEnable is false")
	}
	if r.Access != nil && r.Access.IsRestricted() && topics.MayBeShared([]byte(h.Topic)) {
		found.Body, found.Records = withoutForeignRetries(found.Body)
	}
	return queryReply(found, lag, rebuilding)
}

// queryReply returns the records, with a remark if there may be others.
func queryReply(found *store.IndexResult, lag int64, rebuilding bool) wire.Reply {
	why := ""
	if found.Recovering || rebuilding || lag >= indexLagReported {
		why = fmt.Sprintf("%s, %d bytes of the log are not in it yet", wire.RemarkIndexIncomplete, lag)
	} else if found.Corrupt {
		why = "an index file is corrupt, so there may be more messages; the next start rebuilds it"
	} else if found.Truncated {
		why = wire.RemarkQueryLimit
	}
	if found.Records == 0 && found.Truncated {
		return failure(wire.ResponseSystemError, "no message found: the search ended at a limit on its work; narrow its range of time")
	}
	if found.Records == 0 && found.Corrupt {
		return failure(wire.ResponseSystemError, "no message found: "+why)
	}
	if found.Records == 0 {
		return queryNotFound(why)
	}
	reply := success(wire.QueryMessageResponseHeader{IndexLastUpdateTimestamp: int64(found.LastTime),
		IndexLastUpdatePhyoffset: int64(found.LastPhy)}, found.Body)
	reply.Remark = why
	return reply
}

// queryNotFound returns Apache's response, extended by the reason if there is one.
func queryNotFound(why string) wire.Reply {
	remark := "can not find message, maybe time range not correct"
	if why != "" {
		remark += ": " + why
	}
	return wire.Reply{Code: wire.ResponseQueryNotFound, Remark: remark, Header: wire.QueryMessageResponseHeader{}}
}

// viewMessage serves VIEW_MESSAGE_BY_ID (33; QueryMessageProcessor.viewMessageById). It returns the
// record at a log offset, unless it is corrupt, not yet visible, or not of the request's topic.
func (s *service) viewMessage(r *Request, h wire.ViewMessageRequestHeader) wire.Reply {
	var v message.View
	record, err := s.readMessage(message.PhyOffset(h.Offset), &v)
	if err == nil {
		if err := authorizeReading(r, &v); err != nil {
			return err.Reply()
		}
		if h.Topic != nil && *h.Topic != "" && !v.IsOfTopic(*h.Topic) {
			return failure(wire.ResponseSystemError, "the offset holds a message of another topic than "+names.Quote(*h.Topic))
		}
		return success(nil, record)
	}
	remark := "can not find message by the offset, " + strconv.FormatInt(h.Offset, 10)
	if r.awaits(err) {
		return r.unreadable(err)
	}
	if !errors.Is(err, store.ErrNoRecord) && !errors.Is(err, store.ErrOutOfRange) {
		s.Logger.Error("reading a message failed", "position", h.Offset, "err", err)
		remark += ": " + err.Error()
	}
	return failure(wire.ResponseSystemError, remark)
}
