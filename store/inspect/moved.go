package inspect

import (
	"peregrine/internal/message"
	"peregrine/store/moved"
)

// MovedRecords lists the records that retention has moved out of the log, from a log offset on. A
// record of a light queue has that queue's name and offset. No filter hides a corrupt part.
func (d *Directory) MovedRecords(filter Filter, from message.PhyOffset, yield func(Record) bool) error {
	return moved.Scan(d.FS(), d.Root, func(found moved.Scanned) bool {
		rec := Record{Position: -1, File: found.File, At: found.At}
		if found.Record == nil {
			rec.Corruption = "a checksum or a size is wrong in " + found.File
			return yield(rec)
		}
		e := found.Entry
		rec.Position = int64(e.Unit.Phy)
		rec.describe(found.Record)
		if e.Queue.IsLight {
			rec.Topic = e.Queue.Topic
			rec.Queue = 0
			rec.Offset = int64(e.Offset)
		}
		isSelected := (filter.Topic == "" || filter.Topic == rec.Topic) && (filter.Queue == nil || *filter.Queue == rec.Queue)
		return !isSelected || e.Unit.Phy < from || yield(rec)
	})
}

// VerifyMoved reports the corrupt parts of the files of moved records.
func (d *Directory) VerifyMoved(found func(Finding)) error {
	return d.MovedRecords(Filter{}, 0, func(r Record) bool {
		if r.Corruption != "" {
			found(Finding{Level: Fault, Kind: KindMoved, File: r.File, At: r.At, Position: -1,
				What: "a moved message is corrupt; the broker skips it and lists it as a loss"})
		}
		return true
	})
}
