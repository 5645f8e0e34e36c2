package admin

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"

	"peregrine/internal/config"
	"peregrine/internal/stagetime"
	"peregrine/internal/stalls"
	"peregrine/wire"
)

// RuntimeInfo returns a broker's statistics (AdminBrokerProcessor.prepareRuntimeInfo).
func (c *Client) RuntimeInfo(ctx context.Context, b Server) (map[string]string, error) {
	return c.runtimeInfo(ctx, b, nil)
}

func (c *Client) runtimeInfo(ctx context.Context, b Server, header any) (map[string]string, error) {
	var info wire.KVTable
	err := c.Get(ctx, b, wire.RequestGetBrokerRuntimeInfo, header, &info)
	if rate, isMisspelled := info.Table["getTransferedTps"]; isMisspelled { // by RocketMQ 4
		info.Table["getTransferredTps"] = rate
	}
	return info.Table, err
}

// FirstNumber returns the number that text starts with, or 0.
func FirstNumber(text string) float64 {
	first, _, _ := strings.Cut(text, " ")
	n, err := strconv.ParseFloat(first, 64)
	if err != nil || math.IsNaN(n) || math.Abs(n) > 1e18 {
		return 0
	}
	return n
}

// BrokerStatus is the state of a broker. Rates are messages per second.
type BrokerStatus struct {
	Cluster     string  `json:"cluster"`
	Broker      string  `json:"broker"`
	ID          int64   `json:"id"`
	Addr        string  `json:"addr"`
	Version     string  `json:"version"`           // of Apache RocketMQ, or that which peregrine emulates
	Release     string  `json:"release,omitempty"` // of peregrine
	InRate      float64 `json:"inRate"`
	OutRate     float64 `json:"outRate"`
	DiskPercent int     `json:"diskPercent"`
	BootTime    int64   `json:"bootTime"`
	Error       string  `json:"error,omitempty"`

	In, Out int64 `json:"-"` // messages since the start
	// Slowed has the clients whose requests the broker has lately left unread, to slow them down.
	// Apache RocketMQ reports neither Slowed nor BusyTimes.
	Slowed    []wire.SlowedClient  `json:"-"`
	BusyTimes []stagetime.BusyTime `json:"-"`
	// Fullest, such as "loop0 62%", is left for a caller that compares two BusyTimes.
	Fullest string `json:"fullest,omitempty"`
}

// Status returns the main figures of RuntimeInfo. With an error, it still names the broker.
func (c *Client) Status(ctx context.Context, b Server) (BrokerStatus, error) {
	info, err := c.runtimeInfo(ctx, b, &struct {
		Slowed bool `wire:"peregrineSlowed"`
	}{true})
	s := BrokerStatus{Cluster: b.Cluster, Broker: b.Name, ID: b.ID, Addr: b.Addr,
		Version: strings.ReplaceAll(strings.TrimPrefix(info["brokerVersionDesc"], "V"), "_", "."),
		Release: info["peregrineRelease"],
		InRate:  FirstNumber(info["putTps"]), OutRate: FirstNumber(info["getTransferredTps"]),
		DiskPercent: int(math.Round(100 * FirstNumber(info["commitLogDiskRatio"]))), BootTime: int64(FirstNumber(info["bootTimestamp"])),
		In: int64(FirstNumber(info["msgPutTotalTodayNow"])), Out: int64(FirstNumber(info["msgGetTotalTodayNow"]))}
	decode := func(key string, list any) error { return json.Unmarshal([]byte(cmp.Or(info[key], "[]")), list) }
	err = cmp.Or(err, decode(wire.RuntimeSlowed, &s.Slowed), decode(wire.RuntimeBusyTimes, &s.BusyTimes))
	return s, err
}

// TopicBytes returns wire.RuntimeTopicBytes, or nil for Apache RocketMQ and peregrine up to 0.6.0.
func (c *Client) TopicBytes(ctx context.Context, b Server) (bytes map[string]int64, _ error) {
	info, err := c.runtimeInfo(ctx, b, &struct {
		TopicBytes bool `wire:"peregrineTopicBytes"`
	}{true})
	if err != nil {
		return nil, err
	}
	err = json.Unmarshal([]byte(cmp.Or(info[wire.RuntimeTopicBytes], "null")), &bytes)
	return bytes, Malformed(b, err)
}

// ErrNoStallRecord marks the error of Stalls for Apache RocketMQ.
var ErrNoStallRecord = errors.New("keeps no record of stalls, because it is Apache RocketMQ")

// Stalls returns a replica's record of stalls, or nil with an error.
func (c *Client) Stalls(ctx context.Context, b Server) (record *stalls.Report, _ error) {
	err := c.Get(ctx, b, wire.RequestGetStalls, nil, &record)
	switch {
	case IsUnsupported(err):
		return nil, fmt.Errorf("%s %w", b, ErrNoStallRecord)
	case err != nil:
		return nil, err
	case record == nil || record.Since == 0: // it must not pass for a record without stalls
		return nil, Malformed(b, errors.New("the record of stalls has no start"))
	}
	return record, nil
}

// Settings returns a broker's configuration.
func (c *Client) Settings(ctx context.Context, b Server) (map[string]string, error) {
	response, err := c.Call(ctx, b, wire.RequestGetBrokerConfig, nil, nil)
	if err != nil {
		return nil, err
	}
	return ParseSettings(response.Body), nil
}

// ParseSettings parses the KEY=VALUE lines of a broker's configuration. It is lenient, because
// Apache RocketMQ does not escape values (MixAll.properties2String).
func ParseSettings(body []byte) map[string]string {
	values := map[string]string{}
	for line := range strings.Lines(string(body)) {
		if key, value, ok := strings.Cut(strings.TrimRight(line, "\r\n"), "="); ok {
			values[key] = strings.ReplaceAll(value, `\\`, `\`)
		}
	}
	return values
}

// SettingsOf returns the configuration of each broker, and fails if a broker lacks one of the keys.
// A caller uses that before a change, because Apache RocketMQ would accept an unknown key and
// ignore it.
func (c *Client) SettingsOf(ctx context.Context, brokers []Server, keys []string) ([]map[string]string, error) {
	return Each(brokers, func(b Server) (map[string]string, error) {
		values, err := c.Settings(ctx, b)
		for _, key := range keys {
			if _, ok := values[key]; !ok && err == nil {
				err = fmt.Errorf(`%s has no setting %q; see "peregrine config get"`, b, key)
			}
		}
		return values, err
	})
}

// isNodeSetting reports whether a key must differ between the replicas of a broker name.
func isNodeSetting(key string) bool {
	return config.ScopeOf(key) == config.NodeScope && key != "namesrvAddr" && key != "peregrine.timerHandOver"
}

// SettingBrokers returns the brokers of one cluster that a change of the keys must be sent to. They
// include the slaves, because without a catalog a master does not pass settings on. For keys that
// describe a single node, it returns only the masters. A slave's name has its id appended.
func (c *Client) SettingBrokers(ctx context.Context, keys []string) ([]Server, error) {
	intent := ViaCatalog
	if slices.ContainsFunc(keys, func(key string) bool { return config.ScopeOf(key) != config.ClusterScope }) {
		intent = OnEachBroker
	}
	if err := c.Begin(ctx, intent); err != nil {
		return nil, err
	}
	replicas, err := c.Replicas(ctx)
	if err := cmp.Or(err, ExpectOneCluster(replicas)); err != nil {
		return nil, err
	}
	shared := slices.DeleteFunc(slices.Clone(keys), isNodeSetting)
	if len(shared) == len(keys) {
		return withSlaveIDs(replicas), nil
	}
	masters := MastersOf(slices.Clone(replicas))
	if len(shared) > 0 && len(masters) < len(replicas) {
		return nil, Usagef("the key %s applies to all replicas, and %s only to the master; set them with two commands",
			shared[0], keys[slices.IndexFunc(keys, isNodeSetting)])
	}
	return masters, nil
}

// SettingNames returns the sorted keys of the first broker.
func (c *Client) SettingNames(ctx context.Context) ([]string, error) {
	brokers, err := c.Brokers(ctx)
	if err != nil {
		return nil, err
	}
	values, err := c.Settings(ctx, brokers[0])
	return slices.Sorted(maps.Keys(values)), err
}
