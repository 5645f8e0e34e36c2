package commands

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/config"
	"peregrine/internal/plural"
)

// groupReplicas is the usual size of a group under a controller.
const groupReplicas = 3

// addition is one run of "cluster add".
type addition struct {
	procedure
	topics    []string
	allTopics bool

	master   admin.Server
	others   []admin.Server
	settings map[string]string // of master
}

func (a *app) addCommand() *cobra.Command {
	d := &addition{procedure: procedure{app: a}}
	cmd := d.newCommand("add NAME", "Wait until a new broker group is ready, and give it queues of existing topics", d.run)
	cmd.Long = "Add a broker group, which is the replicas with one brokerName, to a cluster. Start its nodes first.\nThe command waits " +
		"until they are in sync and have the cluster's users. Then it creates queues there\nfor the topics that you name. " +
		"Repeat the command after an interruption."
	cmd.Flags().StringArrayVar(&d.topics, "topic", nil, "create queues of this existing `TOPIC` on the new broker; repeatable")
	cmd.Flags().BoolVar(&d.allTopics, "all-topics", false, "create queues of all existing topics on the new broker")
	cmd.MarkFlagsMutuallyExclusive("topic", "all-topics")
	return cmd
}

func (d *addition) run(ctx context.Context, args []string) error {
	d.name = args[0]
	replicas, err := d.Replicas(ctx)
	// Fail at once if the name server cannot be asked. Later steps wait and retry, so a wrong
	// address would look like a broker that has not started yet.
	if err != nil {
		return err
	}
	if len(replicas) == 1 && d.FindControllers(ctx) == "" {
		d.note(`%s is a lone broker without a controller; if the new nodes need a controller, run "peregrine cluster grow" first`,
			replicas[0].Name)
	}
	if err := d.await(ctx, d.checkReady); err != nil {
		return err
	}
	if err := d.warnOfOtherSettings(ctx); err != nil {
		return err
	}
	d.report("ready", "is ready for topics")
	if d.topics == nil && !d.allTopics {
		return nil
	}
	plan, err := d.PlanSpread(ctx, d.master, d.others, d.topics)
	if err != nil {
		return fmt.Errorf("%w; nothing was changed", err)
	}
	for _, topic := range plan.Topics {
		if err := plan.Apply(ctx, topic); err != nil {
			return fmt.Errorf("spreading topic %s: %w; run the command again to continue", topic, err)
		}
		d.done("spread", "topic", topic, []admin.Server{d.master})
		_ = d.out.Flush() // the last Flush repeats the error
	}
	return nil
}

// warnOfOtherSettings finds what was not copied to the new broker name's broker.conf. It does not
// refuse, because a broker name with other disks may differ on purpose.
func (d *addition) warnOfOtherSettings(ctx context.Context) error {
	old := d.others[0]
	oldSettings, err := d.Settings(ctx, old)
	if err != nil {
		return err
	}
	for _, key := range config.KeysWith(config.MessageKey) {
		if d.settings[key] != oldSettings[key] {
			d.note("warning: %s has %s=%s, but %s has %s; make them agree, or the queues of one topic will behave differently",
				d.name, key, d.settings[key], old.Name, oldSettings[key])
		}
	}
	return nil
}

func (d *addition) checkReady(ctx context.Context) (err error) {
	d.master, d.others, err = d.MasterAndOthers(ctx, d.name)
	if err != nil {
		return err
	}
	if len(d.others) == 0 {
		return admin.Refusef("%s is the only broker name of cluster %s; "+
			"check its brokerClusterName, which must be that of the cluster that it is to join", d.name, d.master.Cluster)
	}
	d.settings, err = d.Settings(ctx, d.master)
	if err != nil {
		return err
	}
	// Wait for at most groupReplicas replicas. If totalReplicas is not set, the broker reports the
	// number of controllers, which may be five although the broker name has only three replicas.
	if _, err := d.checkInSync(ctx, min(int(admin.FirstNumber(d.settings["totalReplicas"])), groupReplicas)); err != nil {
		return err
	}
	if err := d.checkHealth(ctx); err != nil {
		return err
	}
	return d.CheckMayJoin(ctx, d.master, d.others[0])
}

// checkInSync returns the replicas of the broker name, once enough of them are in sync. Until then,
// its error says how far the others lag.
func (p *procedure) checkInSync(ctx context.Context, wanted int) (*admin.ReplicaSet, error) {
	sets, err := p.Only(p.name).ReplicaSets(ctx, true)
	if errors.Is(err, admin.ErrNoBroker) {
		return nil, fmt.Errorf("%s has no master yet; its first election waits until all its replicas are running", p.name)
	}
	if err != nil {
		return nil, fmt.Errorf("%s has no master yet (%w)", p.name, err)
	}
	set := sets[0]
	if set.Master() == nil {
		return nil, fmt.Errorf("no master of %s responds", p.name)
	}
	if int(set.Master().InSync) >= wanted {
		return set, set.ControllerErr
	}
	text := fmt.Sprintf("%s has %d of %s in sync", p.name, set.Master().InSync, plural.Count(wanted, "replica"))
	for _, member := range set.Members {
		if member.Lag != nil {
			text += fmt.Sprintf("; %s lags by %d MiB", member.Addr, *member.Lag>>20)
		}
		if member.Error != "" {
			text += fmt.Sprintf("; %s: %s", member.Addr, member.Error)
		}
	}
	return nil, errors.New(text)
}

// checkHealth is "peregrine health" for the broker name. A disk counts only if its broker reports a
// fault. Messages that were lost earlier do not count, because no wait would bring them back.
func (p *procedure) checkHealth(ctx context.Context) error {
	scoped := *p.app
	scoped.Client = p.Only(p.name)
	h := health{app: &scoped, brokersMin: 1, copiesMin: 2, diskPercentMax: 100, skewMax: 2 * time.Second, skipLosses: true}
	return verdict(h.check(ctx))
}
