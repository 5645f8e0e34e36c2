package config

import (
	"cmp"
	"encoding/json"
	"net/netip"
	"path/filepath"
	"slices"
	"strings"
)

// AccessConfig holds the keys of authentication and authorization (AuthConfig). None of them is
// reloadable, so that no request can weaken them.
type AccessConfig struct {
	AclEnable             bool `key:"aclEnable" default:"false" guard:"yes" important:"yes" traits:"network|namesrv|proxy" doc:"ACL 1.0: enforce the accounts of plain_acl.yml"`
	AuthenticationEnabled bool `key:"authenticationEnabled" default:"false" guard:"yes" traits:"network|namesrv|proxy|replica" doc:"ACL 2.0: require a user's signature on every request"`
	AuthorizationEnabled  bool `key:"authorizationEnabled" default:"false" guard:"yes" traits:"namesrv|proxy|replica" doc:"ACL 2.0: enforce the users' policies; requires authenticationEnabled"`

	InitAuthenticationUser               string `key:"initAuthenticationUser" default:"" traits:"namesrv|proxy" doc:"JSON with username and password of a Super user that the broker creates if it is missing"`
	InnerClientAuthenticationCredentials string `key:"innerClientAuthenticationCredentials" default:"" traits:"namesrv|proxy" doc:"JSON with accessKey and secretKey that sign the broker's own requests; also a Super user"`

	AuthenticationWhitelist string `key:"authenticationWhitelist" default:"" traits:"namesrv|proxy" doc:"comma-separated request codes and gRPC request types that need no signature"`
	AuthorizationWhitelist  string `key:"authorizationWhitelist" default:"" traits:"namesrv|proxy" doc:"comma-separated request codes and gRPC request types that need no policy"`

	TrustedNetworks string `key:"peregrine.trustedNetworks" default:"" traits:"network|namesrv|proxy" doc:"public addresses, CIDR ranges and hosts that are served like private ones, although there is no access control"`

	GRPCDateWindowSeconds int64 `key:"peregrine.grpcDateWindowSeconds" default:"54000" range:"1..100000000000" unit:"s" doc:"ACL: how far a gRPC call's signed date may be from the broker's clock"`

	RepliesNeedUser bool `key:"peregrine.repliesNeedUser" default:"false" doc:"request-reply: only the user who asked gets the reply; default true with ACL, unless apachePeers is set"`

	MigrateAuthFromV1Enabled bool   `key:"migrateAuthFromV1Enabled" default:"false" doc:"at startup, import the accounts of plain_acl.yml as ACL 2.0 users, unless they exist"`
	RocketmqHome             string `key:"rocketmqHome" default:"" traits:"namesrv|proxy" doc:"directory with conf/plain_acl.yml; default: ROCKETMQ_HOME"`
	AclFile                  string `key:"peregrine.aclFile" default:"" traits:"namesrv|proxy" doc:"path of plain_acl.yml; default: in rocketmqHome's conf, or else next to broker.conf"`

	AuthenticationProvider         string `key:"authenticationProvider" default:"" doc:"empty or Apache's DefaultAuthenticationProvider"`
	AuthenticationMetadataProvider string `key:"authenticationMetadataProvider" default:"" doc:"empty or Apache's LocalAuthenticationMetadataProvider, or that of its proxy"`
	AuthenticationStrategy         string `key:"authenticationStrategy" default:"" doc:"empty or one of Apache's two strategies; every request is checked"`
	AuthorizationProvider          string `key:"authorizationProvider" default:"" doc:"empty or Apache's DefaultAuthorizationProvider"`
	AuthorizationMetadataProvider  string `key:"authorizationMetadataProvider" default:"" doc:"empty or Apache's LocalAuthorizationMetadataProvider, or that of its proxy"`
	AuthorizationStrategy          string `key:"authorizationStrategy" default:"" doc:"empty or one of Apache's two strategies; every request is checked"`
}

// Authenticates reports whether requests must be signed.
func (c *AccessConfig) Authenticates() bool { return c.AclEnable || c.AuthenticationEnabled }

// HasPolicies reports whether users can be kept from each other's topics and groups.
func (c *AccessConfig) HasPolicies() bool { return c.AclEnable || c.AuthorizationEnabled }

// IsolatesTenants reports whether each user gets only a share of the broker's limits.
//
// Access control alone does not switch that on, because an application that used a whole limit with
// Apache RocketMQ would then be refused. An operator who hides the tenants' topics from each other
// has said that the users do not trust each other. "peregrine security init" writes that key.
func (c *Config) IsolatesTenants() bool { return c.ListingsNeedUser }

// InitUser returns the name and password in initAuthenticationUser, or empty strings.
func (c *AccessConfig) InitUser() (name, password string) {
	var user struct{ Username, Password string }
	_ = json.Unmarshal([]byte(c.InitAuthenticationUser), &user) // checked by Load
	return user.Username, user.Password
}

// InnerCredentials returns the pair in innerClientAuthenticationCredentials, or empty strings.
func (c *AccessConfig) InnerCredentials() (accessKey, secretKey string) {
	var pair struct{ AccessKey, SecretKey string }
	_ = json.Unmarshal([]byte(c.InnerClientAuthenticationCredentials), &pair) // checked by Load
	return pair.AccessKey, pair.SecretKey
}

// Whitelists returns the items of authenticationWhitelist and authorizationWhitelist.
func (c *AccessConfig) Whitelists() (unsigned, unchecked []string) {
	separator := func(r rune) bool { return r == ',' || r == ' ' }
	return strings.FieldsFunc(c.AuthenticationWhitelist, separator), strings.FieldsFunc(c.AuthorizationWhitelist, separator)
}

// checkAccess rejects settings that would leave the broker more open than they suggest. home is
// the value of ROCKETMQ_HOME.
func (l *loader) checkAccess(c *Config, home string) {
	if name, password := c.InitUser(); c.InitAuthenticationUser != "" && (name == "" || password == "") {
		l.failKey("initAuthenticationUser", c, `expected {"username":"NAME","password":"PASSWORD"}`)
	}
	if key, secret := c.InnerCredentials(); c.InnerClientAuthenticationCredentials != "" && (key == "" || secret == "") {
		l.failKey("innerClientAuthenticationCredentials", c, `expected {"accessKey":"NAME","secretKey":"PASSWORD"}`)
	}
	if c.AuthorizationEnabled && !c.AuthenticationEnabled {
		l.failKey("authorizationEnabled", c, "without authentication, a client could claim to be any user; "+
			"also set authenticationEnabled=true")
	}
	if c.ListingsNeedUser && !c.Authenticates() {
		l.failKey("peregrine.listingsNeedUser", c, "without authentication there are no users; also set authenticationEnabled=true")
	}
	if c.RepliesNeedUser && !c.Authenticates() {
		l.failKey("peregrine.repliesNeedUser", c, "without authentication there are no users; also set authenticationEnabled=true")
	}
	isBareZero := func(p netip.Prefix) bool { return p.IsSingleIP() && p.Addr().IsUnspecified() }
	if prefixes, _, err := parseHosts(c.TrustedNetworks); err != nil || slices.ContainsFunc(prefixes, isBareZero) {
		l.failKey("peregrine.trustedNetworks", c, "expected IP addresses, host names or CIDR ranges, such as 203.0.113.0/24 or 0.0.0.0/0")
	} else if c.TrustedNetworks != "" && c.AdmitsOnlyKnownClients() {
		l.warn(l.setting("peregrine.trustedNetworks", c), "has no effect, because clients from all addresses must prove who they are")
	}
	if c.MigrateAuthFromV1Enabled && !c.AuthenticationEnabled {
		l.warn(l.setting("migrateAuthFromV1Enabled", c), "has no effect without authenticationEnabled=true")
	}
	if !c.Authenticates() {
		return
	}
	if c.AuthenticationEnabled && !c.AuthorizationEnabled {
		l.warn(l.setting("authenticationEnabled", c), "without authorizationEnabled=true, every user may use every topic and group")
	}
	if unsigned, _ := c.Whitelists(); c.MetricsExporterType == "PROM" && !slices.Contains(unsigned, "/metrics") {
		l.warn(l.setting("metricsExporterType", c), "with access control, a scrape needs a user, unlike with Apache RocketMQ; "+
			"give Prometheus a user, or add /metrics to authenticationWhitelist and authorizationWhitelist")
	}
	// Turn repliesNeedUser on by default only if no broker can be Apache RocketMQ. Such a broker
	// would not find the client to which a reply is addressed.
	if _, set := l.settings["peregrine.repliesNeedUser"]; !set && c.HasPolicies() {
		c.RepliesNeedUser = c.ApachePeers == "" && (c.HasIdentity() || !c.hasExternalNameServer())
	}
	// With the first naming rule, a user who deletes the retry topic of the group a_b also deletes
	// the retries that the group a has for the topic b.
	if !l.isSet("enableRetryTopicV2") && c.IsolatesTenants() {
		c.EnableRetryTopicV2 = true
	}
	l.checkClass(c, "authenticationProvider", c.AuthenticationProvider, "authentication.provider.DefaultAuthenticationProvider")
	l.checkClass(c, "authorizationProvider", c.AuthorizationProvider, "authorization.provider.DefaultAuthorizationProvider")
	l.checkClass(c, "authenticationMetadataProvider", c.AuthenticationMetadataProvider,
		"authentication.provider.LocalAuthenticationMetadataProvider")
	l.checkClass(c, "authorizationMetadataProvider", c.AuthorizationMetadataProvider,
		"authorization.provider.LocalAuthorizationMetadataProvider")
	l.checkClass(c, "authenticationStrategy", c.AuthenticationStrategy,
		"authentication.strategy.StatelessAuthenticationStrategy", "authentication.strategy.StatefulAuthenticationStrategy")
	l.checkClass(c, "authorizationStrategy", c.AuthorizationStrategy,
		"authorization.strategy.StatelessAuthorizationStrategy", "authorization.strategy.StatefulAuthorizationStrategy")
	if c.AclFile != "" || (!c.AclEnable && !c.MigrateAuthFromV1Enabled) {
		return
	}
	c.AclFile = filepath.Join(filepath.Dir(l.report.File), "plain_acl.yml")
	if home = cmp.Or(c.RocketmqHome, home); home != "" {
		c.AclFile = filepath.Join(home, "conf", "plain_acl.yml")
	}
}

// proxyClasses are the plug-ins with which Apache's proxy uses the users and policies of a broker.
var proxyClasses = map[string]string{
	"authenticationMetadataProvider": "org.apache.rocketmq.proxy.auth.ProxyAuthenticationMetadataProvider",
	"authorizationMetadataProvider":  "org.apache.rocketmq.proxy.auth.ProxyAuthorizationMetadataProvider",
}

// checkClass rejects a plug-in other than the given classes of Apache RocketMQ's auth module, and
// that of its proxy.
func (l *loader) checkClass(c *Config, key, value string, classes ...string) {
	if value == proxyClasses[key] {
		return
	}
	const module = "org.apache.rocketmq.auth."
	if class, ok := strings.CutPrefix(value, module); value != "" && (!ok || !slices.Contains(classes, class)) {
		l.failKey(key, c, "Java classes cannot be loaded; remove the line or set it to "+module+classes[0])
	}
}
