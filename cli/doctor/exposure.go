package doctor

import (
	"os"
	"slices"

	"peregrine/broker/tables/acl"
	"peregrine/internal/config"
)

// opening is a way in which a configuration can fall short of docs/reference/security.md.
type opening struct {
	isOpen      bool
	detail, fix string
}

// checkExposure lists what is still open on a shared network.
func (d *doctor) checkExposure() {
	const check = "security"
	openings := append(d.clientOpenings(), d.nodeOpenings()...)
	if d.cfg.Authenticates() {
		openings = append(openings, d.tenantOpenings()...)
	}
	before := len(d.findings)
	if err := d.cfg.CheckPeers(); err != nil {
		d.add(check, fail, err.Error(), "peregrine security init writes the files of a whole cluster")
	}
	if err := acl.CheckStillSecured(d.fs, d.cfg, d.report.Origins); err != nil {
		d.add(check, fail, err.Error(), "correct the configuration, or the broker will not start")
	}
	for _, o := range append(openings, d.fileOpenings()...) {
		if o.isOpen {
			d.add(check, warn, o.detail, o.fix)
		}
	}
	if len(d.findings) == before {
		d.add(check, ok, "clients need TLS and a user, and nodes prove who they are", "")
	}
	if d.cfg.Authenticates() {
		d.checkClosed()
	}
}

// checkClosed names what access control refuses here, although Apache RocketMQ serves it with the
// same file. The configuration does not show whether a client depends on any of that.
func (d *doctor) checkClosed() {
	monitoring := "Get on the cluster"
	if d.cfg.AclEnable {
		monitoring = `"admin: true"`
	}
	d.add("access", ok, "unlike with Apache RocketMQ, monitoring tools need "+monitoring+", responders need Pub on the reply topic, "+
		"and a load balancer that sends PROXY headers must be in peregrine.trustedProxies", "")
}

func (d *doctor) clientOpenings() []opening {
	c := d.cfg
	enforcing := c.TLSServerMode == config.TLSEnforcing
	return []opening{
		{!c.Authenticates(), "anyone who reaches a port from a trusted network can read, write and administer",
			"set authenticationEnabled and authorizationEnabled, or begin with peregrine security init"},
		{!enforcing, "clients may connect in plaintext, which others can read and replay", "set tls.server.mode=enforcing"},
		{enforcing && c.TLSServerCertPath == "", "clients cannot verify the self-signed certificate", "set tls.server.certPath"},
	}
}

func (d *doctor) nodeOpenings() []opening {
	c := d.cfg
	const fix = "set the same peregrine.clusterSecret on all nodes"
	return []opening{
		{!c.VerifiesPeers() && c.OpensHAPort(d.report.Origins), "the HA port serves the whole log, unencrypted, to the trusted networks",
			fix},
		{!c.VerifiesPeers() && c.EnableControllerInNamesrv, "the controller takes changes without proof of identity", fix},
		{c.VerifiesPeers() && !c.HasIdentity(), "other brokers and name servers are not verified, " +
			"and with access control, gRPC clients do not see the queues of other brokers", fix},
		{c.PreviousClusterSecret != "", "the previous cluster secret is still accepted",
			"remove peregrine.previousClusterSecret once all nodes have the new one"},
		{c.ApachePeers != "", "every process at " + c.ApachePeers + " is trusted as a peer, and replication with it is unencrypted",
			"remove peregrine.apachePeers once Apache RocketMQ has left the cluster"},
	}
}

func (d *doctor) tenantOpenings() []opening {
	c := d.cfg
	return []opening{
		{!c.AuthorizationEnabled && !c.AclEnable, "every user may use every topic and group", "set authorizationEnabled=true"},
		{c.AuthenticationWhitelist != "", "these requests need no user: " + c.AuthenticationWhitelist, "remove authenticationWhitelist"},
		{c.AuthorizationWhitelist != "", "these requests need no policy: " + c.AuthorizationWhitelist, "remove authorizationWhitelist"},
		{d.hasWhiteList, "the addresses in the white lists of " + c.AclFile + " need no password",
			"give those clients credentials, and remove globalWhiteRemoteAddresses and whiteRemoteAddress"},
		{c.InnerClientAuthenticationCredentials != "" && !c.ReservesInnerUser(), "clients may sign as the inner user of " +
			"innerClientAuthenticationCredentials, which may do everything",
			"set peregrine.clusterSecret, name another user in initAuthenticationUser, and leave peregrine.innerUserForClients false"},
		{!c.ListingsNeedUser, "the name server lists all topics and groups for anyone, and one user can use up the broker's limits",
			"if users do not trust each other, set peregrine.listingsNeedUser=true, which gives each user only a share"},
		{!c.RepliesNeedUser, "in request-reply, a user who claims the id of a disconnected client gets that client's replies",
			"set peregrine.repliesNeedUser=true once no broker of the cluster is Apache RocketMQ"},
		{c.AutoCreateTopicEnable, "producers can create topics", "set autoCreateTopicEnable=false"},
		{c.AutoCreateSubscriptionGroup, "consumers can create groups", "set autoCreateSubscriptionGroup=false"},
		{c.DeletesOwedMessages() && c.IsolatesTenants(), "a full disk deletes the unexpired messages of all users",
			"to keep unconsumed messages, remove cleanFileForciblyEnable=true"},
	}
}

func (d *doctor) fileOpenings() (openings []opening) {
	c := d.cfg
	paths := []string{c.ClusterSecretFile, c.NodeKeyPath, c.TLSServerKeyPath, c.TLSClientKeyPath}
	secretKeys := []string{"peregrine.clusterSecret", "initAuthenticationUser", "innerClientAuthenticationCredentials"}
	if slices.ContainsFunc(secretKeys, d.isSet) {
		paths = append(paths, d.report.File)
	}
	for _, path := range paths {
		info, err := os.Stat(path)
		isReadable := err == nil && info.Mode().IsRegular() && info.Mode()&0o004 != 0
		openings = append(openings, opening{isReadable, "other users here can read the secret in " + path, "chmod o-rwx " + path})
	}
	return openings
}
