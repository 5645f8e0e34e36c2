package commands

import (
	"context"
	"fmt"
	"slices"

	"peregrine/admin"
	"peregrine/internal/plural"
	"peregrine/wire"
)

// The checks in this file are about a cluster as a whole. They have findings only for failures.

// responding returns the replicas that have answered the question about their role.
func responding(sets []*admin.ReplicaSet) (replicas []admin.ReplicaStatus) {
	for _, set := range sets {
		replicas = append(replicas, set.Members...)
	}
	return slices.DeleteFunc(replicas, func(s admin.ReplicaStatus) bool { return s.End < 0 })
}

// readSettings fills h.settings. An error is a failure, because other checks would pass blindly.
func (h *health) readSettings(ctx context.Context, sets []*admin.ReplicaSet) []finding {
	replicas := responding(sets)
	tables, err := admin.Each(replicas, func(s admin.ReplicaStatus) (map[string]string, error) { return h.Settings(ctx, s.Server()) })
	h.settings = map[string]map[string]string{}
	for i, s := range replicas {
		h.settings[s.Addr] = tables[i]
	}
	if err != nil {
		return []finding{findingOf("replica", "settings", "", err)}
	}
	return nil
}

// checkAbsent finds the broker names that belong to the cluster, but are in no route.
func checkAbsent(view admin.View, sets []*admin.ReplicaSet) (findings []finding) {
	for _, name := range view.Absent() {
		isRegistered := slices.ContainsFunc(sets, func(set *admin.ReplicaSet) bool { return set.Name == name })
		if slices.Contains(view.Unelected, name) {
			findings = append(findings, finding{"election", name, false, unelectedText(name)})
		} else if !isRegistered {
			findings = append(findings, finding{"broker", name, false,
				"down, and in no route, so it has no master; start it, " + view.RetireHint(name)})
		}
	}
	return findings
}

// checkFailover expects a broker name with several replicas under a controller to go on taking
// sends after the loss of any node. checkControllers reports a controller that is down or behind.
func (h *health) checkFailover(set *admin.ReplicaSet) []finding {
	if set.Unelected {
		return []finding{{"election", set.Name, false, unelectedText(set.Name)}}
	}
	master := set.Master()
	if master == nil || h.copiesOf(*master) == 0 {
		return nil
	}
	electable := slices.DeleteFunc(slices.Clone(set.Members), func(s admin.ReplicaStatus) bool { return h.copiesOf(s) == 0 })
	settings := h.settings[master.Addr]
	expected := max(len(electable), int(admin.FirstNumber(settings["totalReplicas"])))
	_, inSyncMin := inSyncNeeded(settings)
	neededForSends := max(int(inSyncMin), h.copiesOf(*master))
	// If sends need all replicas, the operator has chosen to stop them when a node is lost.
	if wanted := min(neededForSends+1, expected); int(master.InSync) < wanted {
		return []finding{{"failover", set.Name, false, fmt.Sprintf("it has only %d of %d replicas in sync, and cannot lose a node "+
			`without rejecting sends; see "peregrine cluster replicas", or set totalReplicas if it is meant to have fewer`,
			master.InSync, expected)}}
	}
	voters := slices.DeleteFunc(slices.Clone(set.Controllers), func(c admin.ControllerInfo) bool { return c.State == "nonvoter" })
	for _, s := range electable {
		isOwn := func(c admin.ControllerInfo) bool { return c.ID == h.settings[s.Addr]["controllerDLegerSelfId"] }
		runsVoter := h.settings[s.Addr]["enableControllerInNamesrv"] == "true" && slices.ContainsFunc(voters, isOwn)
		if runsVoter && expected > neededForSends && len(voters) < 3 {
			return []finding{{"failover", set.Name, false, fmt.Sprintf("with only %s, no master can be elected if the node %s fails; "+
				"run three controllers; see docs/operate/controllers.md", plural.Count(len(voters), "controller"), s.Addr)}}
		}
	}
	return nil
}

// checkSecondMasters finds a broker that takes sends beside the master of its broker name, as the
// old region does if it starts again after a promotion. A name server also rejects a former master
// during an ordinary failover, so only the present answer of that broker counts.
func (h *health) checkSecondMasters(ctx context.Context, sets []*admin.ReplicaSet) (findings []finding) {
	rejected, _ := admin.Each(h.NameServers(), func(server admin.Server) (map[string]string, error) {
		addrs, _ := h.RejectedMasters(ctx, server) // checkNameServer reports an error
		return addrs, nil
	})
	for _, set := range sets {
		var masters []string
		asked := map[string]bool{"": true}
		for _, s := range set.Members {
			asked[s.Addr] = true
			if s.Master {
				masters = append(masters, s.Addr)
			}
		}
		for _, addrs := range rejected {
			b := admin.Server{Name: set.Name, Addr: addrs[set.Name]}
			if asked[b.Addr] {
				continue
			}
			asked[b.Addr] = true
			var info wire.HARuntimeInfo
			// Count a broker that denies access as a master too. A former master, such as one in
			// the old region after a move, may have other passwords and then cannot be asked.
			if err := h.Get(ctx, b, wire.RequestGetBrokerHAStatus, nil, &info); info.Master || admin.IsDenied(err) {
				masters = append(masters, b.Addr)
			}
		}
		if len(masters) > 1 {
			findings = append(findings, finding{"broker", set.Name, false, fmt.Sprintf("both %s and %s act as its master, so each may "+
				"take messages that the other never gets; stop the wrong broker, such as that of an old region", masters[0], masters[1])})
		}
	}
	return findings
}

// checkSecurity expects the brokers of a cluster to be protected alike, since an intruder needs
// only one open broker.
func (h *health) checkSecurity(sets []*admin.ReplicaSet) (findings []finding) {
	type protection struct{ cluster, what string }
	type example struct {
		addr string
		isOn bool
	}
	first := map[protection]example{}
	for _, s := range responding(sets) {
		settings := h.settings[s.Addr]
		compare := func(key, what string, isOn bool) {
			if _, isReported := settings[key]; !isReported { // Apache RocketMQ does not report all keys
				return
			}
			p := protection{settings["brokerClusterName"], what}
			other, exists := first[p]
			if !exists {
				first[p] = example{s.Addr, isOn}
			} else if other.isOn != isOn {
				addrs := map[bool]string{isOn: s.Addr, other.isOn: other.addr}
				findings = append(findings, finding{"security", key, false,
					fmt.Sprintf("%s %s, but %s does not; give all nodes the same security settings", addrs[true], what, addrs[false])})
			}
		}
		hasPlainACL := settings["aclEnable"] == "true"
		compare("authenticationEnabled", "demands a login", hasPlainACL || settings["authenticationEnabled"] == "true")
		compare("authorizationEnabled", "checks permissions", hasPlainACL || settings["authorizationEnabled"] == "true")
		compare("tls.server.mode", "demands TLS", settings["tls.server.mode"] == "enforcing")
		compare("tls.server.certPath", "has a TLS certificate", settings["tls.server.certPath"] != "")
	}
	return findings
}
