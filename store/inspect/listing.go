package inspect

import (
	"encoding/hex"
	"errors"
	"fmt"
	"strings"
	"time"

	"peregrine/internal/message"
	"peregrine/store/format"
)

// Filter restricts a listing to a topic or queue. The zero value matches everything.
type Filter struct {
	Topic string // "" = all
	Queue *int32 // nil = all
}

func (p Filter) matches(topic string, id message.QueueID) bool {
	matchesTopic := p.Topic == "" || p.Topic == topic
	matchesQueue := p.Queue == nil || message.QueueID(*p.Queue) == id
	return matchesTopic && matchesQueue
}

// Record describes a record or an invalid range of the log.
type Record struct {
	Position   int64  `json:"position"`
	File       string `json:"file"`
	At         int64  `json:"at"`
	Size       int64  `json:"size"`
	Corruption string `json:"damage,omitempty"` // why it is invalid; other fields may then be unset
	Topic      string `json:"topic"`
	Queue      int32  `json:"queue"`
	Offset     int64  `json:"offset"`
	Type       string `json:"type"` // normal, prepared, commit, rollback or filler
	Version    int    `json:"version"`
	Flag       int32  `json:"flag"`
	SysFlag    int32  `json:"sysFlag"`
	BornTime   int64  `json:"bornTime"`
	BornHost   string `json:"bornHost"`
	StoreTime  int64  `json:"storeTime"`
	StoreHost  string `json:"storeHost"`
	Reconsumed int32  `json:"reconsumeTimes"`
	Prepared   int64  `json:"preparedTransactionOffset"`
	MsgID      string `json:"msgId"`
	Tags       string `json:"tags,omitempty"`
	Keys       string `json:"keys,omitempty"`
	UniqKey    string `json:"uniqKey,omitempty"`
	BodyBytes  int    `json:"bodyBytes"`
	BodyCRC    uint32 `json:"bodyCRC"`
	Properties string `json:"properties,omitempty"` // RecordAt only: one name=value per line
	BodyHead   string `json:"bodyHead,omitempty"`   // RecordAt only: the first bytes, in hex
}

// Records iterates over the log from offset from. Invalid ranges are listed regardless of the
// filter.
func (d *Directory) Records(filter Filter, from message.PhyOffset, yield func(Record) bool) error {
	v := d.newVerifier(VerifyOptions{Found: func(Finding) {}})
	defer v.close()
	if err := v.findUnitsEnd(); err != nil {
		return err
	}
	pos := d.MinPhy()
	if f := d.LogFile(from); f != nil {
		pos = message.PhyOffset(f.Start)
		if status, err := v.log.read(from); err != nil {
			return err
		} else if status == format.RecordValid || status == format.RecordCorrupt {
			pos = from
		}
	} else if from > pos {
		f := d.nextLogFile(from)
		if f == nil {
			return nil
		}
		pos = message.PhyOffset(f.Start)
	}
	for len(d.Log) > 0 {
		status, err := v.log.read(pos)
		if err != nil {
			return err
		}
		var r Record
		pos = v.log.At
		next := pos
		switch status {
		case format.RecordValid, format.RecordCorrupt:
			r = v.log.record(d, pos, status)
			next += message.PhyOffset(r.Size)
			if status == format.RecordValid && !filter.matches(r.Topic, message.QueueID(r.Queue)) {
				pos = next
				continue
			}
		case format.RecordBlank:
			pos = v.log.Segment().End
			continue
		case format.NoFile:
			f := d.nextLogFile(pos)
			if f == nil {
				return nil
			}
			pos = message.PhyOffset(f.Start)
			continue
		case format.RecordUnparsable:
			r = v.log.record(d, pos, status)
			var ok bool
			if next, ok, err = v.resume(pos); err != nil || !ok {
				return err
			}
			r.Size = int64(next - pos)
		}
		if pos >= from && !yield(r) {
			return nil
		}
		pos = next
	}
	return nil
}

// RecordAt describes the data at pos, including properties and the start of the body.
func (d *Directory) RecordAt(pos message.PhyOffset) (Record, error) {
	r := d.newLogReader(peekBlockBytes)
	defer r.Close()
	status, err := r.read(pos)
	if err != nil {
		return Record{}, err
	}
	rec := r.record(d, r.At, status)
	if status == format.RecordBlank {
		rec.Corruption = "the end-of-file mark"
	}
	if status == format.RecordValid || status == format.RecordCorrupt {
		var text strings.Builder
		it := message.Properties(r.View.Properties)
		for name, value, ok := it.Next(); ok; name, value, ok = it.Next() {
			fmt.Fprintf(&text, "%s=%s\n", name, value)
		}
		rec.Properties = text.String()
		rec.BodyHead = hex.EncodeToString(r.View.Body[:min(len(r.View.Body), bodyHeadBytes)])
	}
	return rec, nil
}

// record describes the result of the last read, which was at pos.
func (r *logReader) record(d *Directory, pos message.PhyOffset, status format.Status) Record {
	f := d.locate(&Finding{}, pos)
	rec := Record{Position: int64(pos), File: f.File, At: f.At, Corruption: r.Reason}
	if status != format.RecordValid && status != format.RecordCorrupt {
		return rec
	}
	rec.Describe(&r.View)
	return rec
}

// Describe fills in the fields of a record whose Position is set.
func (rec *Record) Describe(v *message.View) {
	rec.Size = int64(v.Size)
	rec.Topic = string(v.Topic)
	rec.Queue = int32(v.QueueID)
	rec.Offset = int64(format.FirstOffset(v))
	rec.Type = [...]string{"normal", "prepared", "commit", "rollback"}[v.SysFlag&message.SysFlagTransactionMask>>2]
	if v.IsFiller() {
		rec.Type = "filler"
	}
	rec.Version = 1
	if v.Magic == message.MagicV2 {
		rec.Version = 2
	}
	rec.Flag = v.Flag
	rec.SysFlag = v.SysFlag
	rec.Reconsumed = v.ReconsumeTimes
	rec.BornTime = int64(v.BornTimestamp)
	rec.BornHost = v.BornHost.AddrPort().String()
	rec.StoreTime = int64(v.StoreTimestamp)
	rec.StoreHost = v.StoreHost.AddrPort().String()
	rec.Prepared = int64(v.PreparedTransactionOffset)
	rec.BodyBytes = len(v.Body)
	rec.BodyCRC = v.BodyCRC
	rec.MsgID = string(message.AppendOffsetMsgID(nil, v.StoreHost, message.PhyOffset(rec.Position)))
	property := func(name string) string {
		value, _ := message.GetProperty(v.Properties, name)
		return string(value)
	}
	rec.Tags = property(message.PropertyTags)
	rec.Keys = property(message.PropertyKeys)
	rec.UniqKey = property(message.PropertyUniqKey)
}

// QueueUnit is a unit and its location.
type QueueUnit struct {
	Topic    string   `json:"topic"`
	Queue    int32    `json:"queue"`
	Offset   int64    `json:"offset"`
	File     string   `json:"file"`
	At       int64    `json:"at"`
	Position int64    `json:"position"`
	Size     int32    `json:"size"`
	TagsCode int64    `json:"tagsCode"`
	Ext      *ExtUnit `json:"ext,omitempty"`  // if readable, it supplies TagsCode
	Kept     bool     `json:"kept,omitempty"` // a pre-blank unit
}

// Units iterates over the units of the matching queues, starting at offset from in each.
func (d *Directory) Units(filter Filter, from message.QueueOffset, yield func(QueueUnit) bool) error {
	stop := errors.New("enough")
	v := d.newVerifier(VerifyOptions{Found: func(Finding) {}})
	defer v.close()
	for _, q := range d.Queues {
		if !filter.matches(q.Topic, q.ID) {
			continue
		}
		end, err := v.units.end(q)
		if err != nil {
			return err
		}
		first, _ := q.bounds(d)
		err = d.eachUnit(q, max(first, from), end, false, func(off message.QueueOffset, u Unit) error {
			f := d.locateUnit(&Finding{}, q, off)
			x, err := v.ext.of(q, u)
			if err != nil {
				return err
			}
			if x != nil && x.Problem == "" {
				u.Tags = x.Tags
			}
			if !yield(QueueUnit{Topic: q.Topic, Queue: int32(q.ID), Offset: int64(off), File: f.File, At: f.At,
				Position: int64(u.Phy), Size: u.Size, TagsCode: int64(u.Tags), Ext: x, Kept: u.IsPreBlank()}) {
				return stop
			}
			return nil
		})
		if err == stop {
			return nil
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// IndexLine is an index item and, if its record exists, its key.
type IndexLine struct {
	File     string `json:"file"`
	Item     int32  `json:"item"`
	At       int64  `json:"at"`
	Hash     int32  `json:"hash"`
	Slot     int32  `json:"slot"`
	Previous int32  `json:"previous"`
	Position int64  `json:"position"`
	Time     int64  `json:"time"` // ms, to the second
	Topic    string `json:"topic,omitempty"`
	Key      string `json:"key,omitempty"`
	Problem  string `json:"problem,omitempty"`
}

// IndexItems iterates over the items of all index files, starting at item number from in each.
func (d *Directory) IndexItems(filter Filter, from int32, yield func(IndexLine) bool) error {
	v := d.newVerifier(VerifyOptions{Found: func(Finding) {}})
	defer v.close()
	w := v.index
	for {
		item, ok, err := w.peek()
		if err != nil || !ok {
			return err
		}
		f := d.Index[w.at]
		line := IndexLine{File: f.Name, Item: w.n, At: f.itemAt(w.n), Hash: item.Hash, Slot: item.Hash % f.Slots,
			Previous: item.Prev, Position: int64(item.Phy),
			Time: int64(f.Header.BeginTime) + int64(item.Seconds)*int64(time.Second/time.Millisecond)}
		w.n++
		if line.Item < from {
			continue
		}
		status, err := v.peek.read(item.Phy)
		if err != nil {
			return err
		}
		view := &v.peek.View
		if status == format.RecordValid || status == format.RecordCorrupt {
			line.Topic = string(view.Topic)
			w.scratch = indexKeys(view, w.scratch, func(key []byte, _ bool) {
				if line.Key == "" && keyHash(key) == item.Hash {
					line.Key = string(key[len(view.Topic)+1:])
				}
			})
			if line.Key == "" {
				line.Problem = "no key of the record has this hash"
			}
		} else {
			line.Problem = "no record there"
		}
		isRecord := status == format.RecordValid || status == format.RecordCorrupt
		isListed := !isRecord || filter.matches(line.Topic, view.QueueID)
		if isListed && !yield(line) {
			return nil
		}
	}
}
