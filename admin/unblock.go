package admin

import (
	"context"
	"fmt"
	"slices"
	"time"

	"peregrine/internal/diagnosis"
	"peregrine/internal/loop"
	"peregrine/internal/plural"
	"peregrine/internal/shell"
	"peregrine/wire"
)

// unblockPause is the time between two diagnoses while UnblockPlan.Follow waits.
const unblockPause = 500 * time.Millisecond

// Blocker is a message that blocks an ordered queue of a group.
type Blocker struct {
	diagnosis.Message
	Broker string `json:"broker"`
	// Outcome is "blocks", "moved", or "finished" if the message no longer blocked when its turn
	// came.
	Outcome string `json:"outcome"`

	server Server
}

func (b *Blocker) isIn(q Queue) bool {
	return b.Broker == q.Broker.Name && b.Topic == q.Topic && b.Queue == q.ID
}

// UnblockPlan has the messages that block a group, which have not been moved yet.
type UnblockPlan struct {
	Action   string // what to confirm, in the imperative
	Blockers []Blocker

	client *Client
	group  string
	queues []Queue // those of Blockers, with the ends that they had then
}

// PlanUnblock asks the brokers which messages block the ordered queues of a group. It fails if
// there are none.
func (c *Client) PlanUnblock(ctx context.Context, group string) (*UnblockPlan, error) {
	blockers, err := c.blockersOf(ctx, group)
	if err != nil {
		return nil, err
	}
	if len(blockers) == 0 {
		return nil, fmt.Errorf(`found no message that blocks an ordered queue of group %s and can be moved; a message counts once `+
			`it has blocked for the diagnosis window, by default a minute; see "peregrine group why %s"`, group, shell.Word(group))
	}
	p := &UnblockPlan{client: c, group: group, Blockers: blockers}
	p.Action = fmt.Sprintf("move %s to the dead letters of group %s", plural.Count(len(blockers), "message"), group)
	for _, b := range blockers {
		h := wire.GetMaxOffsetRequestHeader{Topic: b.Topic, QueueID: b.Queue}
		q := Queue{Broker: b.server, Topic: b.Topic, ID: b.Queue}
		q.MaxOffset, err = c.getOffset(ctx, b.server, wire.RequestGetMaxOffset, h)
		if err != nil {
			return nil, err
		}
		p.queues = append(p.queues, q)
	}
	return p, nil
}

func (c *Client) blockersOf(ctx context.Context, group string) (blockers []Blocker, _ error) {
	brokers, err := c.Brokers(ctx)
	if err != nil {
		return nil, err
	}
	report, err := c.Diagnose(ctx, group)
	for _, f := range report.Findings {
		at := slices.IndexFunc(brokers, func(b Server) bool { return b.Name == f.Broker })
		if at < 0 {
			continue // the finding is about the whole group
		}
		for _, m := range f.Blockers {
			blockers = append(blockers, Blocker{Message: m, Broker: f.Broker, Outcome: "blocks", server: brokers[at]})
		}
	}
	return blockers, err
}

// Apply moves the messages to the group's dead letters, and calls report for each. The user needs
// Update on the group and on the topics.
func (p *UnblockPlan) Apply(ctx context.Context, report func(Blocker) error) error {
	return p.move(ctx, p.Blockers, report)
}

func (p *UnblockPlan) move(ctx context.Context, blockers []Blocker, report func(Blocker) error) error {
	for _, b := range blockers {
		h := wire.UnblockQueueRequestHeader{Group: p.group, Topic: b.Topic, QueueID: b.Queue, Offset: b.Offset, MsgID: b.OffsetID}
		err := p.client.perform(ctx, b.server, wire.RequestUnblockQueue, h, nil)
		b.Outcome = "moved"
		if RejectedWith(err, wire.ResponseQueryNotFound) {
			b.Outcome = "finished"
		} else if err != nil {
			return fmt.Errorf("cannot move the message at offset %d of queue %d of topic %s: %w", b.Offset, b.Queue, b.Topic, err)
		}
		if err := report(b); err != nil {
			return err
		}
	}
	return nil
}

// Follow continues after Apply with each later message that blocks one of the same queues. It
// returns when the group has passed the messages that those queues had when the plan was made.
func (p *UnblockPlan) Follow(ctx context.Context, report func(Blocker) error) error {
	for {
		var behind []Queue
		for _, q := range p.queues {
			committed, err := p.client.Committed(ctx, p.group, q)
			if err != nil {
				return err
			}
			if committed < q.MaxOffset {
				behind = append(behind, q)
			}
		}
		if len(behind) == 0 {
			return nil
		}
		loop.Sleep(ctx, unblockPause)
		blockers, err := p.client.blockersOf(ctx, p.group)
		if err != nil {
			return err
		}
		blockers = slices.DeleteFunc(blockers, func(b Blocker) bool {
			return !slices.ContainsFunc(behind, func(q Queue) bool { return b.isIn(q) && b.Offset < q.MaxOffset })
		})
		if err := p.move(ctx, blockers, report); err != nil {
			return err
		}
	}
}
