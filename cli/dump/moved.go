package dump

import (
	"peregrine/internal/message"
	"peregrine/store/inspect"
	"peregrine/store/moved"
)

// movedRecords lists the records that retention has moved out of the log, from a log offset on. A
// record of a light queue has that queue's name and offset. No filter hides a corrupt part.
func movedRecords(d *inspect.Directory, filter inspect.Filter, from message.PhyOffset, yield func(inspect.Record) bool) error {
	return moved.Scan(d.FS(), d.Root, func(found moved.Scanned) bool {
		rec := inspect.Record{Position: -1, File: found.File, At: found.At}
		if found.Record == nil {
			rec.Corruption = "a checksum or a size is wrong in " + found.File
			return yield(rec)
		}
		e := found.Entry
		rec.Position = int64(e.Unit.Phy)
		rec.Describe(found.Record)
		if e.Queue.IsLight {
			rec.Topic = e.Queue.Topic
			rec.Queue = 0
			rec.Offset = int64(e.Offset)
		}
		isSelected := (filter.Topic == "" || filter.Topic == rec.Topic) && (filter.Queue == nil || *filter.Queue == rec.Queue)
		return !isSelected || e.Unit.Phy < from || yield(rec)
	})
}

// verifyMoved reports the corrupt parts of the files of moved records.
func verifyMoved(d *inspect.Directory, found func(inspect.Finding)) error {
	return movedRecords(d, inspect.Filter{}, 0, func(r inspect.Record) bool {
		if r.Corruption != "" {
			found(inspect.Finding{Level: inspect.Fault, Kind: inspect.KindMoved, File: r.File, At: r.At, Position: -1,
				What: "a moved message is corrupt; the broker skips it and lists it as a loss"})
		}
		return true
	})
}

func dumpMoved(d *inspect.Directory, o *options, p *printer) error {
	if !o.only {
		return movedRecords(d, o.selection(), message.PhyOffset(o.from), o.recordTable(p))
	}
	return movedRecords(d, o.selection(), message.PhyOffset(o.at), func(r inspect.Record) bool {
		if r.Position == o.at {
			o.shown++
			p.fields(r)
		}
		return o.shown == 0
	})
}
