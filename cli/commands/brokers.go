package commands

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/catalog"
	"peregrine/internal/config"
	"peregrine/wire"
)

func (a *app) clusterCommand() *cobra.Command {
	cmd := a.command("cluster", "List the brokers with their rates and disk usage; add, drain, retire or migrate brokers", a.listBrokers)
	cmd.AddCommand(a.command("status", "Show all runtime statistics of each broker", func(ctx context.Context, _ []string) error {
		brokers, err := a.Brokers(ctx)
		if err != nil {
			return err
		}
		tables, err := admin.Each(brokers, func(b admin.Server) (map[string]string, error) { return a.RuntimeInfo(ctx, b) })
		if err != nil {
			return err
		}
		view, err := a.NameServerView(ctx)
		for _, name := range view.Down {
			brokers = append(brokers, admin.Server{Name: name})
			tables = append(tables, map[string]string{"state": "down"})
		}
		a.printValues(brokers, tables, nil)
		return err
	}), a.command("replicas", "Show masters and slaves, and how far the slaves lag", a.listReplicas), a.drainCommand())
	cmd.AddCommand(a.command("export", "Print the topics, groups, users and quotas as a file for apply", a.exportDefinitions))
	cmd.AddCommand(a.growCommand(), a.addCommand(), a.retireCommand(), a.promoteCommand(), a.migrateCommand())
	cmd.AddCommand(a.catalogCommands()...)
	return cmd
}

var brokerColumns = []string{"CLUSTER", "BROKER", "ID", "ADDRESS", "VERSION", "IN/S", "OUT/S", "DISK", "UPTIME"}

func brokerCells(s *admin.BrokerStatus) []any {
	if s.Error != "" {
		return []any{s.Cluster, s.Broker, s.ID, s.Addr, "", "", "", "", "down"}
	}
	version := s.Version
	if s.Release != "" {
		version = "peregrine-" + s.Release
	}
	return []any{s.Cluster, s.Broker, s.ID, s.Addr, version, rate(s.InRate), rate(s.OutRate), fmt.Sprint(s.DiskPercent, "%"),
		max(time.Since(time.UnixMilli(s.BootTime)), 0).Round(time.Second)}
}

func rate(perSecond float64) string { return strconv.FormatFloat(perSecond, 'f', 1, 64) }

// listBrokers lists all brokers, and then fails if one did not respond.
func (a *app) listBrokers(ctx context.Context, _ []string) (failed error) {
	replicas, err := a.Replicas(ctx)
	if err != nil {
		return err
	}
	list, _ := admin.Each(replicas, func(b admin.Server) (admin.BrokerStatus, error) {
		s, err := a.Status(ctx, b)
		if err != nil {
			s.Error = err.Error()
		}
		return s, nil
	})
	a.out.Table(brokerColumns...)
	for _, s := range list {
		if a.out.Row(s, brokerCells(&s)...); s.Error != "" && failed == nil {
			failed = errors.New(s.Error)
		}
	}
	return failed
}

func (a *app) configCommand() *cobra.Command {
	return parent("config", "Show and change the settings of running brokers",
		a.command("get [SETTING...]", "Show the given settings, or all", a.getSettings),
		a.destructive(a.command("set SETTING=VALUE...", "Change settings without a restart", a.setSettings)),
		a.destructive(a.command("unset SETTING...", `Undo "config set" for the given keys, so that the values in broker.conf apply again`,
			a.unsetSettings)))
}

// printValues prints the given keys of each broker's table, or all.
func (a *app) printValues(brokers []admin.Server, tables []map[string]string, keys []string) {
	a.out.Table("BROKER", "KEY", "VALUE")
	for i, b := range brokers {
		shown := keys
		if len(keys) == 0 {
			shown = slices.Sorted(maps.Keys(tables[i]))
		}
		for _, key := range shown {
			value := config.Redact(key, tables[i][key])
			a.out.Row(map[string]string{"broker": b.Name, "key": key, "value": value}, b.Name, key, value)
		}
	}
}

func (a *app) getSettings(ctx context.Context, keys []string) error {
	brokers, err := a.Brokers(ctx)
	if err != nil {
		return err
	}
	tables, err := a.SettingsOf(ctx, brokers, keys)
	if err != nil {
		return err
	}
	a.printValues(brokers, tables, keys)
	if len(keys) > 0 {
		a.noteDifferingSlaves(ctx, brokers, tables, keys)
	}
	return a.noteOverrides(ctx, brokers, keys)
}

// noteOverrides names those of the keys, or of all keys, for which broker.conf does not count.
func (a *app) noteOverrides(ctx context.Context, brokers []admin.Server, keys []string) error {
	comparisons, err := admin.Each(brokers, func(b admin.Server) (catalog.Comparison, error) { return a.CompareWithCatalog(ctx, b) })
	// A broker responds with SYSTEM_ERROR if it cannot read the catalog, for example while the
	// controllers are down. That should not fail the command, so only warn.
	if admin.RejectedWith(err, wire.ResponseSystemError) {
		a.note(`warning: cannot tell which keys of broker.conf "config set" has overridden in the catalog: %v`, err)
		return nil
	}
	for i, c := range comparisons {
		for _, o := range c.Overrides {
			if len(keys) == 0 || slices.Contains(keys, o.Key.Name()) {
				a.note("on %s, %s %s", brokers[i].Name, o.Key.Name(), o.Problem)
			}
		}
	}
	return err
}

// noteDifferingSlaves shows the replicas that have missed a change, since each can become master.
func (a *app) noteDifferingSlaves(ctx context.Context, masters []admin.Server, tables []map[string]string, keys []string) {
	// The error is ignored: the name server has just responded, and without the list only a note is
	// missing.
	replicas, _ := a.Replicas(ctx)
	for _, slave := range replicas {
		i := slices.IndexFunc(masters, func(master admin.Server) bool { return master.Name == slave.Name && master != slave })
		if i < 0 {
			continue
		}
		values, err := a.Settings(ctx, slave)
		if err != nil {
			a.note("cannot read the settings of a slave, so they may differ from those shown: %v", err)
			continue
		}
		for _, key := range keys {
			if values[key] != tables[i][key] {
				a.note("the slave of %s at %s has %s=%s", slave.Name, slave.Addr, key, config.Redact(key, values[key]))
			}
		}
	}
}

// escapeValue encodes a value for java.util.Properties, without its leading spaces.
func escapeValue(value string) string {
	return config.EscapeValue(strings.TrimLeft(value, " "))
}

func (a *app) setSettings(ctx context.Context, args []string) error {
	values, err := admin.Pairs("setting", args)
	if err != nil {
		return err
	}
	keys := slices.Sorted(maps.Keys(values))
	var body []byte
	var changes []string
	for _, key := range keys {
		body = fmt.Appendf(body, "%s=%s\n", key, escapeValue(values[key]))
		changes = append(changes, fmt.Sprintf("%s to %q", key, config.Redact(key, values[key])))
	}
	return a.changeSettings(ctx, keys, values, "set "+strings.Join(changes, ", "), func(b admin.Server) (*wire.Command, error) {
		return a.Call(ctx, b, wire.RequestUpdateBrokerConfig, wire.ScopeHeader{Cluster: a.onlyBroker == ""}, body)
	})
}

func (a *app) unsetSettings(ctx context.Context, args []string) error {
	keys := slices.Compact(slices.Sorted(slices.Values(args)))
	h := wire.UnsetHeader{Cluster: a.onlyBroker == "", Keys: strings.Join(keys, ",")}
	return a.changeSettings(ctx, keys, nil, "take "+h.Keys+" from broker.conf", func(b admin.Server) (*wire.Command, error) {
		response, err := a.Call(ctx, b, wire.RequestUpdateBrokerConfig, h, nil)
		if err == nil && len(response.Remark) == 0 {
			return nil, fmt.Errorf("%s cannot unset a key, because it is Apache RocketMQ", b)
		}
		return response, err
	})
}

// changeSettings confirms an action, calls send for each replica, and prints the old and new
// values. values are those that the keys should then have, if they are known.
func (a *app) changeSettings(
	ctx context.Context, keys []string, values map[string]string, action string, send func(admin.Server) (*wire.Command, error),
) error {
	brokers, err := a.SettingBrokers(ctx, keys)
	if err != nil {
		return err
	}
	before, err := a.SettingsOf(ctx, brokers, keys)
	if err != nil {
		return err
	}
	if err := a.confirm("%s on %s", action, strings.Join(admin.BrokerNamesOf(brokers), ", ")); err != nil {
		return err
	}
	a.out.Table("BROKER", "KEY", "FROM", "TO", "NOTE")
	return a.Change(brokers, func(b admin.Server) error {
		response, err := send(b)
		if err != nil {
			return err
		}
		after, err := a.Settings(ctx, b)
		if err != nil {
			return fmt.Errorf("the change was accepted but cannot be read back: %w", err)
		}
		for _, key := range keys {
			from, to := config.Redact(key, before[slices.Index(brokers, b)][key]), config.Redact(key, after[key])
			note := string(response.Remark)
			if values != nil && after[key] != values[key] {
				note = cmp.Or(note, "the broker reports another value than the one given")
			}
			a.out.Row(map[string]string{"broker": b.Name, "key": key, "from": from, "to": to, "note": note}, b.Name, key, from, to, note)
		}
		return nil
	})
}
