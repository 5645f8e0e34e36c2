package commands

import (
	"context"
	"fmt"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/diagnosis"
	"peregrine/internal/output"
	"peregrine/wire"
)

func (a *app) unsubscribeCommand() *cobra.Command {
	cmd := a.command("unsubscribe GROUP TOPIC", "Stop keeping the messages of a topic for a group", a.unsubscribe)
	cmd.Long = cmd.Short + ", which no longer consumes that topic.\n" +
		"Retention may then delete the group's backlog in the topic. The group keeps its offsets, and is owed\n" +
		"the topic's messages again as soon as it has a member or a commit there."
	cmd.Example = "  peregrine group unsubscribe billing orders"
	return a.destructive(cmd)
}

func (a *app) unsubscribe(ctx context.Context, args []string) error {
	group, topic := args[0], args[1]
	if err := a.Begin(ctx, admin.ForAllMembers); err != nil {
		return err
	}
	brokers, _, err := a.FindGroup(ctx, group)
	if err != nil {
		return err
	}
	if err := a.confirm("stop keeping the messages of topic %s for group %s", topic, group); err != nil {
		return err
	}
	var changed []admin.Server
	for _, b := range brokers {
		_, err := a.Call(ctx, b, wire.RequestUnsubscribeGroup, wire.TopicGroupRequestHeader{Topic: topic, Group: group}, nil)
		if err == nil {
			changed = append(changed, b)
		} else if !admin.RejectedWith(err, wire.ResponseQueryNotFound) {
			return err
		}
	}
	if len(changed) == 0 {
		return fmt.Errorf(`group %s has never consumed topic %s; "peregrine group list" names its topics`, group, topic)
	}
	a.done("unsubscribed", "group", group, changed)
	a.out.Line("the messages of topic %s are no longer kept for this group; its lag there shows until they are deleted", topic)
	return nil
}

// noteHolds names the backlogs that take disk space, of one group or, for "", of all groups. The
// lag does not show the backlog in a topic that the group's members no longer subscribe to.
func (a *app) noteHolds(ctx context.Context, brokers []admin.Server, group string) error {
	if a.json {
		return nil
	}
	for _, b := range brokers {
		holds, err := a.GroupHolds(ctx, b)
		if err != nil {
			return err
		}
		for _, h := range holds {
			if group != "" && h.Group != group {
				continue
			}
			activity := ""
			if h.ActiveAt > 0 {
				activity = ", in which the group was last active at " + output.Time(h.ActiveAt)
			}
			a.note("%s keeps %s of messages for group %s, beginning in topic %s%s",
				b.Name, diagnosis.Bytes(h.Bytes), h.Group, h.Topic, activity)
		}
	}
	return nil
}
