package commands

import (
	"context"

	"peregrine/admin"
	"peregrine/internal/output"
)

func (a *app) messageHistory(ctx context.Context, args []string) error {
	records, err := a.FindByID(ctx, args[0], args[1])
	if err != nil {
		return err
	}
	if len(records) > 1 {
		a.note("%d messages have this id; this is the history of the first, so pass an offset id (offsetMsgId) to select another",
			len(records))
	}
	m := records[0]
	events, err := a.History(ctx, admin.MessagePlace{Topic: string(m.Topic), Broker: m.Broker.Name, Queue: int32(m.QueueID),
		Offset: int64(m.QueueOffset), ID: m.ID()})
	a.out.Table("GROUP", "EVENT", "TIME", "DETAIL")
	for _, e := range events {
		a.out.Row(e, e.Group, e.Kind, output.Time(e.Time), e.Detail)
	}
	if err == nil && len(events) == 0 && !a.json {
		a.note("found no group that consumes topic %s", m.Topic)
	}
	return err
}
