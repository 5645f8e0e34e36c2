package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"peregrine/internal/diagnosis"
	"peregrine/internal/shell"
	"peregrine/wire"
)

// Diagnose returns why a group does not keep up, merged over the broker names that have the group.
// The user needs only Get on the group. Brokers that have no diagnosis, such as Apache RocketMQ's,
// are left out with a warning. Diagnose fails if no other broker has the group.
func (c *Client) Diagnose(ctx context.Context, group string) (diagnosis.Report, error) {
	brokers, err := c.Brokers(ctx)
	if err != nil {
		return diagnosis.Report{}, err
	}
	type answer struct {
		report diagnosis.Report
		err    error
	}
	answers, _ := Each(brokers, func(b Server) (a answer, _ error) {
		a.report, a.err = c.diagnoseOn(ctx, b, group)
		return a, nil
	})
	var parts []diagnosis.Report
	var unable []Server
	for i, a := range answers {
		switch {
		case a.err == nil:
			parts = append(parts, a.report)
		case IsUnsupported(a.err):
			unable = append(unable, brokers[i])
		case !RejectedWith(a.err, wire.ResponseSubscriptionGroupNotExist):
			return diagnosis.Report{}, a.err
		}
	}
	if len(parts) == 0 && len(unable) > 0 {
		return diagnosis.Report{}, fmt.Errorf(`%s %w; see "peregrine group lag %s"`, unable[0], ErrNoDiagnosis, shell.Word(group))
	}
	if len(parts) == 0 {
		return diagnosis.Report{}, fmt.Errorf(`group %s does not exist; see "peregrine group list"; %s`, group, diagnosis.RefusedHint)
	}
	report := diagnosis.Merge(parts)
	for _, b := range unable {
		report.Doubts = append(report.Doubts, fmt.Sprintf("%s %v", b, ErrNoDiagnosis))
		c.note("%s is left out, because it %v", b, ErrNoDiagnosis)
	}
	return report, nil
}

// ErrNoDiagnosis marks the error of Diagnose for Apache RocketMQ.
var ErrNoDiagnosis = errors.New("cannot diagnose groups")

func (c *Client) diagnoseOn(ctx context.Context, b Server, group string) (report diagnosis.Report, _ error) {
	err := c.getJSON(ctx, b, wire.RequestDiagnoseGroup, wire.ConsumerGroupRequestHeader{ConsumerGroup: group}, &report)
	return report, err
}

// setOwnSubscriptions gives each member its own subscriptions in place of the whole group's, if the
// members subscribe differently. Only the diagnosis reports them per member. A member that the
// diagnosis does not list is left without subscriptions.
func (c *Client) setOwnSubscriptions(ctx context.Context, group string, members []Member) {
	report, err := c.diagnoseOn(ctx, members[0].Broker, group)
	if err != nil {
		c.note("these are the subscriptions of the whole group, because %s does not report those of each member", members[0].Broker)
	}
	at := slices.IndexFunc(report.Findings, listsSubscriptions)
	if at < 0 {
		return
	}
	declared := map[string]string{}
	for _, s := range report.Findings[at].Subscriptions {
		declared[s.Member] = s.Subscription
	}
	for i, m := range members {
		members[i].Subscriptions = map[string]string{}
		for part := range strings.SplitSeq(declared[m.ClientID], "; ") {
			if topic, filter, ok := strings.Cut(part, ":"); ok {
				members[i].Subscriptions[topic] = filter
			}
		}
	}
}

// listsSubscriptions reports whether f is about members with different topics or filters.
func listsSubscriptions(f diagnosis.Finding) bool { return len(f.Subscriptions) > 0 }
