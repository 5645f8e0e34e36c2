package acl

import (
	"net/netip"

	"peregrine/internal/account"
	"peregrine/internal/tlsconfig"
	"peregrine/wire"
)

// isBound reports whether the signed text of cmd begins with wire.BindingPrefix.
//
// hot: 0 allocs.
func (v *Verifier) isBound(cmd *wire.Command) bool {
	rest := wire.BindingPrefix
	for i := 0; i <= len(v.order) && rest != ""; i++ {
		part := cmd.Body
		if i < len(v.order) {
			part = cmd.ExtTable().Value(indexOf(v.order[i]))
		}
		n := min(len(part), len(rest))
		if string(part[:n]) != rest[:n] {
			return false
		}
		rest = rest[n:]
	}
	return rest == ""
}

// checkBinding applies wire.Binding to a request whose signature is valid. The wire.Challenge of
// the client's connection has checked its nonce.
//
// hot: 0 allocs for a request without one.
func (c *Call) checkBinding(v *Verifier, cmd *wire.Command) *wire.Error {
	t := c.rule.table
	name := c.Username()
	if !v.isBound(cmd) {
		if name == t.reserved && !t.peers.IsApache(c.source.Addr()) {
			return c.reject(name, "this user is for nodes of the cluster (innerClientAuthenticationCredentials); "+
				"use another user, or see peregrine.apachePeers and peregrine.innerUserForClients.")
		}
		return nil
	}
	// v.order is not empty, because the signed fields include at least the user's name.
	fields, first := cmd.ExtTable(), indexOf(v.order[0])
	b, ok := wire.ParseBinding(fields.Value(first), cmd)
	switch {
	case !ok || string(fields.Key(first)) != wire.BindingField:
		return c.reject(name, "the signature was made for another request.")
	case b.IsForApache(), b.Receiver != wire.ReceiverAny && b.Receiver != t.cfg.BrokerName:
		return c.reject(name, wire.RemarkOtherReceiver)
	}
	c.isBound = true
	return nil
}

func (t *Table) admitNodes(peers *tlsconfig.Peers) {
	t.node = &User{info: wire.UserInfo{Username: "(node)"}, super: true, unrestricted: true, account: account.Cluster}
	t.peers = peers
	if t.cfg.ReservesInnerUser() {
		t.reserved, _ = t.cfg.InnerCredentials()
	}
}

// Node admits a request that a verified node makes for itself. The handshake has authenticated it,
// so it has no signature, and no change of the users can lock a replica out.
func (t *Table) Node(cmd *wire.Command, source netip.AddrPort) (Call, *wire.Error) {
	c := Call{Principal: Principal{t.ruleOf(cmd), t.node}, source: source}
	return c, c.admit()
}

// Controller judges a client's request to the controller. If isChange is set, it needs a Super user
// and is written to the audit log by Call.Audit.
func (t *Table) Controller(cmd *wire.Command, source netip.AddrPort, isChange bool) (*Call, *wire.Error) {
	// The whitelists do not apply: they are for the codes of brokers and name servers.
	rule := &Rule{table: t, name: "controller query", actions: Get, cluster: true}
	if isChange {
		rule = &Rule{table: t, name: "controller change", actions: Update, cluster: true, super: true, audited: true}
	}
	c, err := rule.remoting(new(Verifier), cmd, source)
	return &c, err
}
