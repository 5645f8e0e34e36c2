package commands

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"peregrine/admin"
	"peregrine/wire"
)

// quotaDefinition has the rates as "quota set" takes them. Its name is the subject, with the kind
// in lower case.
type quotaDefinition struct {
	ProduceMessages string `yaml:"produceMessages,omitempty"`
	ProduceBytes    string `yaml:"produceBytes,omitempty"`
	ConsumeMessages string `yaml:"consumeMessages,omitempty"`
	ConsumeBytes    string `yaml:"consumeBytes,omitempty"`
}

func (d *quotaDefinition) normalize(name string) error {
	h, err := d.request(name)
	if err != nil {
		return err
	}
	if usual := quotaName(h.Subject); name != usual { // or a file could have it twice
		return fmt.Errorf("write the quota's name as %s, so that the file cannot name one quota in two ways", usual)
	}
	if topic, ok := strings.CutPrefix(h.Subject, wire.SubjectTopic); ok && topic != "*" {
		if err := admin.CheckName("topic", topic); err != nil {
			return err
		}
	}
	*d = defineQuota(wire.Quota{ProduceMessages: *h.ProduceMessages, ProduceBytes: *h.ProduceBytes,
		ConsumeMessages: *h.ConsumeMessages, ConsumeBytes: *h.ConsumeBytes})
	if *d == (quotaDefinition{}) {
		return fmt.Errorf("the quota sets no rate; set one, or leave %s out of the file", name)
	}
	return nil
}

// request returns the header that sets all four rates.
func (d quotaDefinition) request(subject string) (h wire.UpdateQuotaRequestHeader, _ error) {
	kind, name, err := parseSubject(subject)
	h.Subject = kind + name
	err = cmp.Or(err,
		rateInto(&h.ProduceMessages)(cmp.Or(d.ProduceMessages, "default")),
		rateInto(&h.ProduceBytes)(cmp.Or(d.ProduceBytes, "default")),
		rateInto(&h.ConsumeMessages)(cmp.Or(d.ConsumeMessages, "default")),
		rateInto(&h.ConsumeBytes)(cmp.Or(d.ConsumeBytes, "default")))
	return h, err
}

func quotaName(subject string) string {
	kind, name, _ := strings.Cut(subject, ":")
	return strings.ToLower(kind) + ":" + name
}

func defineQuota(q wire.Quota) quotaDefinition {
	text := func(rate int64) string { return strings.TrimSuffix(unlessDefault(rateText(rate), rateText(0)), "/s") }
	return quotaDefinition{text(q.ProduceMessages), text(q.ProduceBytes), text(q.ConsumeMessages), text(q.ConsumeBytes)}
}

func (a *app) quotasOn(ctx context.Context, b admin.Server) (map[string]quotaDefinition, error) {
	lists, err := a.QuotasOn(ctx, []admin.Server{b})
	table := map[string]quotaDefinition{}
	for _, q := range lists[0].Quotas {
		table[quotaName(q.Subject)] = defineQuota(q)
	}
	return table, err
}

// quotasIfAny is quotasOn for a broker that may be Apache RocketMQ.
func (a *app) quotasIfAny(ctx context.Context, b admin.Server) (map[string]quotaDefinition, error) {
	table, err := a.quotasOn(ctx, b)
	if admin.IsUnsupported(err) {
		return nil, nil
	}
	return table, err
}

func (p *apply) planQuotas(ctx context.Context, brokers []admin.Server, wanted map[string]quotaDefinition) error {
	present, err := admin.ReadInventory(brokers, func(b admin.Server) (map[string]quotaDefinition, error) { return p.quotasOn(ctx, b) })
	if err != nil {
		return err
	}
	// A quota that is not wanted has no rates, which deletes it.
	update := func(name string, on ...admin.Server) func() error {
		h, _ := wanted[name].request(name) // normalize has checked it
		return func() error { return p.CallAll(ctx, on, wire.RequestUpdateQuota, h, nil) }
	}
	for _, name := range slices.Sorted(maps.Keys(wanted)) {
		for _, b := range brokers {
			old, exists := present[name][b]
			p.put("quota", name, b, exists, difference(old, wanted[name]), update(name, b))
		}
	}
	for _, name := range pruned(p, present, wanted) {
		holders := present.Holders(name)
		p.delete("quota", name, holders, update(name, holders...))
	}
	return nil
}
