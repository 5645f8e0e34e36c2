package commands

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
)

// promotionWait is how long the elected replicas may take to serve.
const promotionWait = time.Minute

type promotion struct {
	*app
	controllers string
	old         []string
	dryRun      bool
}

func (a *app) promoteCommand() *cobra.Command {
	p := &promotion{app: a}
	cmd := a.destructive(a.command("promote", "Fail over to a second region: elect masters among its replicas, which had asyncLearner=true",
		p.run))
	flags := cmd.Flags()
	flags.StringVarP(&p.controllers, "controller", "a", defaultController, "the new controllers in the second region, "+
		"a `LIST` separated by ;")
	flags.StringSliceVar(&p.old, "old", nil, "all brokers of the old region, a `LIST` of HOST:PORT separated by commas")
	flags.BoolVar(&p.dryRun, "dry-run", false, "only show which messages may be lost")
	a.addAsNodeFlag(flags)
	return cmd
}

func (p *promotion) run(ctx context.Context, _ []string) error {
	if len(p.old) == 0 {
		return admin.Usagef("--old is missing: name the brokers of the old region, which must not be running")
	}
	for _, addr := range p.old {
		if _, _, err := net.SplitHostPort(addr); err != nil {
			return admin.Usagef("invalid broker address %q: expected HOST:PORT", addr)
		}
	}
	_, leader, err := p.Controllers(ctx, p.controllers)
	if err != nil {
		return err
	}
	plans, err := p.PlanPromotions(ctx, leader)
	if err != nil {
		return err
	}
	p.printPlans(plans)
	plans = slices.DeleteFunc(plans, func(plan admin.Promotion) bool { return plan.Done })
	if len(plans) > 0 {
		if err := p.promote(ctx, leader, plans); err != nil {
			return err
		}
	}
	if p.dryRun {
		return nil
	}
	if err := p.within(promotionWait).await(ctx, p.checkMasters); err != nil {
		return err
	}
	p.out.Line("This region serves. Restart all clients with its addresses: a running consumer may be past the end of a queue here.")
	p.out.Line(`With several broker names, also run "peregrine cluster diff".`)
	return nil
}

func (p *promotion) printPlans(plans []admin.Promotion) {
	p.out.Table("BROKER", "ID", "ADDRESS", "MAY BE LOST")
	for _, plan := range plans {
		last := time.UnixMilli(plan.LastTime)
		loss := fmt.Sprintf("all after %s (%v ago), from log offset %d", last.Format(time.RFC3339), time.Since(last).Round(time.Second),
			plan.End)
		if plan.Done {
			loss = "(promoted earlier)"
		} else if plan.LastTime <= 0 {
			loss = "everything: its log is empty"
		}
		p.out.Row(plan, plan.Broker, plan.ID, plan.Addr, loss)
	}
}

func (p *promotion) promote(ctx context.Context, leader admin.Server, plans []admin.Promotion) error {
	unknown, err := p.CheckStopped(ctx, p.old)
	if err != nil {
		return err
	}
	if len(unknown) > 0 {
		p.note("No answer from %s: the old region may still be serving the clients that reach it.", strings.Join(unknown, ", "))
	}
	p.note("Keep the old region from serving: block its client ports or take it out of DNS, and disable its services. Start its "+
		"brokers only with asyncLearner=true, enableControllerInNamesrv=false and controllerAddr=%s.", p.controllers)
	if p.dryRun {
		return nil
	}
	if err := p.confirm("make these replicas the masters, and give up the messages and changes that only the old region has"); err != nil {
		return err
	}
	for _, plan := range plans {
		if err := p.Elect(ctx, leader, p.onlyCluster, plan.Broker, plan.ID); err != nil {
			return fmt.Errorf("%w; repeat the command for the remaining broker names", err)
		}
	}
	return nil
}

// checkMasters asks the controllers each time, since a failover may follow the promotion.
func (p *promotion) checkMasters(ctx context.Context) error {
	_, leader, err := p.Controllers(ctx, p.controllers)
	if err != nil {
		return err
	}
	masters, err := p.PlanPromotions(ctx, leader)
	if err != nil {
		return err
	}
	for _, master := range masters {
		info, err := p.RuntimeInfo(ctx, admin.Server{Name: master.Broker, Addr: master.Addr})
		if err != nil {
			return err
		}
		if info["brokerActive"] != "true" {
			return fmt.Errorf("%s does not serve %s yet; see its /readyz", master.Addr, master.Broker)
		}
	}
	return nil
}
