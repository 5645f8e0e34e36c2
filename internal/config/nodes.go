package config

import (
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
)

// ClusterSecretMin is the least length of a cluster secret, in bytes.
const ClusterSecretMin = 32

// NodeConfig holds the keys with which the processes of a cluster recognize each other. None is
// reloadable, but the certificate files are.
type NodeConfig struct {
	ClusterSecret         string `key:"peregrine.clusterSecret" default:"" guard:"yes" traits:"namesrv|proxy" doc:"32 or more random characters that all nodes share, to prove that they belong to the cluster"`
	ClusterSecretFile     string `key:"peregrine.clusterSecretFile" default:"" guard:"yes" traits:"namesrv|proxy" doc:"file with the cluster secret, in place of peregrine.clusterSecret"`
	PreviousClusterSecret string `key:"peregrine.previousClusterSecret" default:"" traits:"namesrv|proxy" doc:"the old cluster secret, accepted during a change; set alone, it proves this node but does not verify peers"`

	NodeCertPath      string `key:"peregrine.nodeCertPath" default:"" guard:"yes" traits:"namesrv|proxy" doc:"PEM certificate chain for the name peregrine-node, in place of a cluster secret"`
	NodeKeyPath       string `key:"peregrine.nodeKeyPath" default:"" traits:"namesrv|proxy" doc:"PEM key of peregrine.nodeCertPath"`
	NodeTrustCertPath string `key:"peregrine.nodeTrustCertPath" default:"" traits:"namesrv|proxy" doc:"PEM certificate authorities that sign node certificates; they must sign no other certificates"`

	ApachePeers         string `key:"peregrine.apachePeers" default:"" traits:"network|namesrv|proxy" doc:"addresses, CIDR ranges and hosts of Apache RocketMQ nodes, trusted without a secret; HOST:PORT only for outgoing calls"`
	InnerUserForClients bool   `key:"peregrine.innerUserForClients" default:"false" traits:"namesrv|proxy" doc:"let mqadmin and other clients sign as the user in innerClientAuthenticationCredentials"`
}

// NamesIdentity reports whether a cluster secret or a node certificate is configured.
func (c *NodeConfig) NamesIdentity() bool {
	return c.ClusterSecret != "" || c.ClusterSecretFile != "" || c.NodeCertPath != ""
}

// HasIdentity reports whether the process can prove that it is a node.
func (c *NodeConfig) HasIdentity() bool { return c.NamesIdentity() || c.PreviousClusterSecret != "" }

// SignsWithoutIdentity reports whether the process signs its own requests although it cannot prove
// to another that it is a node. The signatures are then only for the servers of Apache RocketMQ.
//
// The usual files for ACL 2.0 have innerClientAuthenticationCredentials even for a single broker.
// A protected process that lists no server of Apache RocketMQ has no one to sign for, so it works
// as if that key named no credentials.
func (c *Config) SignsWithoutIdentity() bool {
	hasReceivers := c.ApachePeers != "" || !c.VerifiesPeers()
	return c.InnerClientAuthenticationCredentials != "" && !c.HasIdentity() && hasReceivers
}

// VerifiesPeers reports whether a peer must be a node or be listed in peregrine.apachePeers. Any
// protection of the clients' ports implies it, since the cluster's ports lead to the same data.
func (c *Config) VerifiesPeers() bool {
	return c.NamesIdentity() || c.Authenticates() || c.TLSServerMode == TLSEnforcing
}

// ReservesInnerUser reports whether clients may not sign as the inner user. If the configuration
// names no other Super user, the inner user is also the administrator. Without a node identity,
// as with Apache's usual file, clients may use the inner user as they could with Apache RocketMQ.
func (c *Config) ReservesInnerUser() bool {
	inner, _ := c.InnerCredentials()
	admin, _ := c.InitUser()
	hasOtherAdmin := admin != "" && inner != admin
	return inner != "" && hasOtherAdmin && c.HasIdentity() && !c.InnerUserForClients
}

// ApachePeerList parses peregrine.apachePeers. servers are its entries of the form host:port.
func (c *NodeConfig) ApachePeerList() (prefixes []netip.Prefix, hosts, servers []string, err error) {
	var others []string
	for item := range strings.FieldsFuncSeq(c.ApachePeers, separatesAddresses) {
		_, notAnAddress := parsePrefixes(item)
		if valid, _ := splitNameServers(item); notAnAddress != nil && len(valid) == 1 && strings.Contains(item, ":") {
			servers = append(servers, valid[0])
		} else {
			others = append(others, item)
		}
	}
	prefixes, hosts, err = parseHosts(strings.Join(others, ","))
	return prefixes, hosts, servers, err
}

func (c *Config) hasExternalNameServer() bool {
	return c.AddressServerURL() != "" || len(slices.DeleteFunc(c.NameServers(), c.IsEmbeddedNamesrv)) > 0
}

// CheckPeers fails if the configuration has peers that it could neither verify nor reach.
func (c *Config) CheckPeers() error {
	if !c.VerifiesPeers() || c.HasIdentity() {
		return nil
	}
	const remedy = "set the same peregrine.clusterSecret on all nodes, or list the nodes that run Apache RocketMQ in peregrine.apachePeers"
	controllers, _ := c.ControllerPeers()
	switch {
	case c.EnableControllerInNamesrv && (len(controllers) > 1 || c.ApachePeers == ""):
		return errors.New("with access control or enforced TLS, a controller must verify its peers, which address lists and " +
			"tls.enable do not do; set the same peregrine.clusterSecret on all nodes")
	case c.ApachePeers != "":
	case c.StartsAsSlave() || c.BrokerRole == SyncMaster || c.HaAllow != "":
		return errors.New("with access control or enforced TLS, replicas must verify each other, which peregrine.haAllow and " +
			"tls.enable do not do; " + remedy)
	case c.TLSServerMode == TLSEnforcing && !c.UseTLS && c.hasExternalNameServer():
		return errors.New("tls.server.mode is enforcing, but namesrvAddr would be called in plaintext; set tls.enable=true, or " + remedy)
	}
	return nil
}

// CheckProxyIdentity fails for a separate proxy that would be ready, and then fail every request
// because no broker accepts it.
func (c *Config) CheckProxyIdentity() error {
	hasAccessControl := c.InnerClientAuthenticationCredentials != "" || c.Authenticates()
	if !hasAccessControl || c.HasIdentity() {
		return nil
	}
	return errors.New("with access control, brokers accept a proxy only if it proves that it is a node; set the same " +
		"peregrine.clusterSecret on the proxy and on all brokers, or, if the brokers have no access control, remove " +
		"innerClientAuthenticationCredentials and authenticationEnabled from the proxy's settings")
}

// SlavesRemedy is the advice for a master that LocksOutSlaves.
const SlavesRemedy = "if this broker has slaves, list those that run Apache RocketMQ in peregrine.apachePeers, " +
	"and give the others and this broker the same peregrine.clusterSecret"

// LocksOutSlaves reports whether only access control or enforced TLS keeps the HA port closed.
func (c *Config) LocksOutSlaves(origins map[string]Origin) bool {
	mayHaveSlaves := c.suggestsSlaves(origins) || c.HaListenPort != 0
	return mayHaveSlaves && !c.StartsAsSlave() && !c.OpensHAPort(origins)
}

// OpensHAPort reports whether a broker listens for slaves. origins is Report.Origins.
func (c *Config) OpensHAPort(origins map[string]Origin) bool {
	if c.StartsAsSlave() {
		return c.EnableControllerMode
	}
	prefixes, hosts, _, _ := c.ApachePeerList()
	admitsApache := len(prefixes)+len(hosts) > 0
	if c.VerifiesPeers() && !c.HasIdentity() {
		return admitsApache
	}
	// haListenPort alone usually shows that slaves are expected. But if the broker verifies its
	// peers and the file names no identity for them, the key is a leftover, and is no reason to
	// open the port.
	namesPort := c.HaListenPort != 0 && (c.NamesIdentity() || !c.VerifiesPeers())
	return c.suggestsSlaves(origins) || admitsApache || namesPort || c.BrokerRole == SyncMaster
}

// suggestsSlaves reports whether the configuration has a setting that a lone broker does not need.
func (c *Config) suggestsSlaves(origins map[string]Origin) bool {
	_, namesRole := origins["brokerRole"]
	return namesRole || c.HaAllow != "" || c.TotalReplicas > 1 || c.hasExternalNameServer()
}

func (l *loader) checkNodes(c *Config) {
	// Apache RocketMQ's broker has this default too, so its users may never have set tls.enable.
	if c.TLSServerMode == TLSEnforcing && !l.isSet("useTLS") && !c.HasIdentity() && c.ApachePeers == "" {
		c.UseTLS = c.hasExternalNameServer()
	}
	if c.ClusterSecret != "" && len(c.ClusterSecret) < ClusterSecretMin {
		l.failKey("peregrine.clusterSecret", c, fmt.Sprintf("expected at least %d characters; try openssl rand -hex 32", ClusterSecretMin))
	}
	if c.ClusterSecret != "" && c.ClusterSecretFile != "" {
		l.failKey("peregrine.clusterSecretFile", c, "peregrine.clusterSecret is set too; remove one of them")
	}
	if c.PreviousClusterSecret != "" && len(c.PreviousClusterSecret) < ClusterSecretMin {
		l.failKey("peregrine.previousClusterSecret", c, fmt.Sprintf("expected at least %d characters; a password is no cluster secret",
			ClusterSecretMin))
	}
	if files := []string{c.NodeCertPath, c.NodeKeyPath, c.NodeTrustCertPath}; slices.Contains(files, "") && slices.Max(files) != "" {
		l.failKey("peregrine.nodeCertPath", c, "set it together with peregrine.nodeKeyPath and peregrine.nodeTrustCertPath")
	}
	if _, _, _, err := c.ApachePeerList(); err != nil {
		l.failKey("peregrine.apachePeers", c, err.Error())
	} else if c.ApachePeers != "" && !c.VerifiesPeers() && !c.HasIdentity() {
		l.warn(l.setting("peregrine.apachePeers", c), "all other hosts are trusted too, because nodes are not verified; "+
			"set peregrine.clusterSecret")
	}
}
