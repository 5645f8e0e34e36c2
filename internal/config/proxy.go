package config

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"net"
	"path/filepath"
	"reflect"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/tailscale/hujson"

	"peregrine/internal/textfile"
)

// proxyKeys maps the settings of Apache RocketMQ's proxy (ProxyConfig, AuthConfig) to ours,
// besides those of GRPCConfig.
var proxyKeys = map[string]string{
	"grpcServerPort": "peregrine.grpcListen", "maxMessageSize": "peregrine.grpcMaxMessageSize",
	"channelExpiredTimeout": "channelExpiredTimeout", "remotingListenPort": "remotingListenPort",
	"remotingAccessAddr": "remotingAccessAddr", "tlsCertPath": "tlsCertPath", "tlsKeyPath": "tlsKeyPath",
	"tlsKeyPassword": "tlsKeyPassword", "tlsTestModeEnable": "tlsTestModeEnable",
	"enableACL": "aclEnable", "authenticationEnabled": "authenticationEnabled", "authorizationEnabled": "authorizationEnabled",
	"initAuthenticationUser": "initAuthenticationUser", "innerClientAuthenticationCredentials": "innerClientAuthenticationCredentials",
	"authenticationProvider": "authenticationProvider", "authorizationProvider": "authorizationProvider",
	"authenticationMetadataProvider": "authenticationMetadataProvider", "authenticationStrategy": "authenticationStrategy",
	"authorizationMetadataProvider": "authorizationMetadataProvider", "authorizationStrategy": "authorizationStrategy",
}

// proxyKey returns our key for a setting of rmq-proxy.json, if that takes effect.
func proxyKey(name string) (key string, ok bool) {
	if key, ok := proxyKeys[name]; ok {
		return key, true
	}
	hasName := func(f reflect.StructField) bool { return f.Tag.Get("key") == name }
	return name, slices.ContainsFunc(reflect.VisibleFields(reflect.TypeFor[GRPCConfig]()), hasName)
}

var proxyAccessKeys = []string{"enableACL", "authenticationEnabled", "authorizationEnabled"}

// proxyFile returns the path of rmq-proxy.json, or "". Without -pc, Apache's proxy reads the one in
// its home directory (org.apache.rocketmq.proxy.config.Configuration), which may be all that
// switches access control on.
func (l *loader) proxyFile(flags map[string]string, env func(string) string, readFile func(string) ([]byte, error)) string {
	if path := flags["proxy-config"]; path != "" {
		return path
	}
	home := cmp.Or(env("RMQ_PROXY_HOME"), env("ROCKETMQ_HOME"))
	if home == "" || (!l.isProxy && !strings.EqualFold(flags["enable-proxy"], "true")) {
		return ""
	}
	path := filepath.Join(home, "conf", "rmq-proxy.json")
	if _, err := readFile(path); errors.Is(err, fs.ErrNotExist) {
		return ""
	}
	return path
}

// readProxyFile reads an rmq-proxy.json. Its settings take precedence over those of broker.conf,
// with the exceptions in appliesFromProxy.
func (l *loader) readProxyFile(path string, readFile func(string) ([]byte, error)) {
	var settings map[string]json.RawMessage
	data, err := readFile(path)
	if err == nil {
		err = UnmarshalProxyFile(data, &settings)
	}
	if err != nil {
		l.errs = append(l.errs, fmt.Errorf("proxy configuration file %s: %w", path, err))
		return
	}
	values := proxyValues(settings)
	for _, name := range slices.Sorted(maps.Keys(values)) {
		s := Setting{Key: name, Value: values[name], Origin: Origin{FromFile, path, 0}}
		key, ok := proxyKey(name)
		// The proxy file's namesrvAddr applies in a separate proxy. In a process with a broker, it
		// applies only if the broker's configuration names no other name servers.
		if named := l.settings[name].Value; name == "namesrvAddr" && (l.isProxy || named == "" || named == s.Value) {
			key, ok = name, true
		}
		if l.isProxy && l.readsAddressServer(s) {
			continue
		}
		if !ok && l.resemblesProtection(s) != "" {
			l.fail(s, "no such key in this file, whose keys for access control are "+strings.Join(proxyAccessKeys, ", ")+"; "+
				"set others in broker.conf")
			continue
		}
		if !ok {
			l.reportIgnoredOfProxy(s)
			continue
		}
		if l.appliesFromProxy(s, key, values) {
			s.Key = key
			s.inProxyFile = name
			l.add(s)
		}
	}
}

// UnmarshalProxyFile is json.Unmarshal for an rmq-proxy.json. Like Apache's proxy, it accepts a
// byte order mark, comments and a comma after the last item. A syntax error names its line.
func UnmarshalProxyFile(data []byte, v any) error {
	// Apache's proxy also replaces the bytes that are not UTF-8, such as those of a comment in GBK.
	text := bytes.ToValidUTF8(textfile.Decode(data), []byte("\ufffd"))
	text, err := hujson.Standardize(append(text, '\n')) // a comment must end with a line end
	if err != nil {
		// The library quotes an invalid value, which may be a secret.
		return errors.New(invalidLiteral.ReplaceAllString(strings.TrimPrefix(err.Error(), "hujson: "), "expected a number, true, false or "+
			`a text in double quotes, with \\ for a backslash`))
	}
	return json.Unmarshal(text, v)
}

var invalidLiteral = regexp.MustCompile(`(?s)invalid literal.*`)

// proxyValues returns the settings of rmq-proxy.json as text. null is the same as no setting.
func proxyValues(settings map[string]json.RawMessage) map[string]string {
	values := map[string]string{}
	for name, raw := range settings {
		value := string(raw)
		if value == "null" {
			continue
		}
		_ = json.Unmarshal(raw, &value) // unquotes a string
		values[name] = value
	}
	return values
}

// appliesFromProxy reports whether a setting of rmq-proxy.json becomes that of our key. Apache's
// proxy and broker each have their own value, so the proxy's must not undo what broker.conf says.
func (l *loader) appliesFromProxy(s Setting, key string, values map[string]string) bool {
	isOn := func(name string) bool { return switchValue(values[name]) == "true" }
	switch s.Key {
	case "authenticationEnabled", "authorizationEnabled":
		return switchValue(s.Value) != "false"
	case "enableACL":
		// Guides to ACL 2.0 keep this switch of ACL 1.0, which Apache RocketMQ 5.5.0 ignores.
		// Such a setup has no plain_acl.yml, or only the example with its well-known passwords.
		if isOn("enableACL") && isOn("authenticationEnabled") && isOn("authorizationEnabled") {
			l.warn(s, "ignored, because ACL 2.0 is switched on; to enforce plain_acl.yml too, set aclEnable in broker.conf")
			return false
		}
		return switchValue(s.Value) != "false"
	case "initAuthenticationUser", "innerClientAuthenticationCredentials":
		// The broker's own value wins. Apache's proxy creates no users, so the credentials in its
		// file are those of a user that the broker already has.
		return s.Value != "" && l.settings[key].Value == ""
	case "channelExpiredTimeout":
		// The longer time wins. Apache uses the broker's value in local mode and for the broker's
		// own Remoting clients, so a shorter time would unregister clients that Apache keeps.
		ofBroker, _ := strconv.ParseInt(l.settings[key].Value, 10, 64)
		ofBroker = cmp.Or(ofBroker, newLoader().build().ChannelExpiredTimeout)
		if ofProxy, err := strconv.ParseInt(s.Value, 10, 64); err == nil && ofProxy < ofBroker && !l.isProxy {
			l.warn(s, "ignored, because the broker's time is longer; to shorten the time for all clients, set this key in broker.conf")
			return false
		}
	case "tlsCertPath", "tlsKeyPath", "tlsKeyPassword":
		// Apache's proxy does not read these keys in TLS test mode, so they often name files that
		// do not exist.
		if isOn("tlsTestModeEnable") && s.Value != "" {
			l.warn(s, "ignored, as in Apache RocketMQ, because tlsTestModeEnable is true")
			return false
		}
	}
	return s.Value != ""
}

// reportIgnoredOfProxy is reportIgnored for rmq-proxy.json.
func (l *loader) reportIgnoredOfProxy(s Setting) {
	if l.warnOfDifference(proxyDifferences, s) {
		return
	}
	s = s.withoutValue()
	ignored := ignoredKeys(proxyGroups, proxyDifferences)
	i := slices.IndexFunc(ignored, func(k knownKey) bool { return k.name == s.Key })
	switch {
	case slices.Contains(chartOnlyKeys, s.Key):
	case i < 0:
		l.report.Unknown = append(l.report.Unknown, Remark{Setting: s})
	case !l.isProxy:
		// Report the key only in a process with a broker. A separate proxy has no use for most keys
		// of its file, and the user could do nothing about such a report.
		l.report.NotApplicable = append(l.report.NotApplicable, Remark{s, ignored[i].reason})
	}
}

// chartOnlyKeys are in the rmq-proxy.json of Apache's Helm chart, but unknown to its proxy.
var chartOnlyKeys = []string{"enableFlowControl", "enableFlowLimitAction"}

// ProducerRules is wire.ProducerRules: what a separate proxy asks of the brokers for its gRPC
// producers. A field is -1 unless its key is set.
type ProducerRules struct {
	BodyBytes, PropertyBytes, Properties, GroupBytes int
	Attempts                                         int
	BackoffInitialMillis, BackoffMaxMillis           int64
	BackoffMultiplier                                int
}

// producerRules returns Config.ProducerRules for a separate proxy. It warns of a limit that the
// brokers would not grant by default.
func (l *loader) producerRules(c *Config) *ProducerRules {
	if !slices.ContainsFunc(KeysWith(ProducerKey), l.isSet) {
		return nil
	}
	ifSet := func(key string, value int64) int64 {
		if !l.isSet(key) {
			return -1
		}
		return value
	}
	limit := func(key string, value, ofBrokers int) int {
		if l.isSet(key) && value > ofBrokers {
			l.warn(l.settings[key], "a proxy can only lower this limit; raise it in the broker.conf of each broker too")
		}
		return int(ifSet(key, int64(value)))
	}
	usual := newLoader().build()
	return &ProducerRules{
		BodyBytes:            limit("peregrine.grpcMaxMessageSize", cmp.Or(c.GRPCMaxMessageSize, -1), usual.MaxMessageSize),
		PropertyBytes:        limit("maxUserPropertySize", c.MaxUserPropertySize, usual.MaxUserPropertySize),
		Properties:           limit("userPropertyMaxNum", c.UserPropertyMaxNum, usual.UserPropertyMaxNum),
		GroupBytes:           int(ifSet("maxMessageGroupSize", int64(c.MaxMessageGroupSize))),
		Attempts:             int(ifSet("grpcClientProducerMaxAttempts", int64(c.GrpcClientProducerMaxAttempts))),
		BackoffInitialMillis: ifSet("grpcClientProducerBackoffInitialMillis", c.GrpcClientProducerBackoffInitialMillis),
		BackoffMaxMillis:     ifSet("grpcClientProducerBackoffMaxMillis", c.GrpcClientProducerBackoffMaxMillis),
		BackoffMultiplier:    int(ifSet("grpcClientProducerBackoffMultiplier", int64(c.GrpcClientProducerBackoffMultiplier))),
	}
}

// ProxyAddrs returns the listen address of the proxy's Remoting port, and the host:port that its
// routes name. Both are empty if it is off. The configuration must be resolved.
func (c *Config) ProxyAddrs() (listen, advertised string) {
	if c.RemotingListenPort == 0 {
		return "", ""
	}
	host, port, _ := splitAdvertise(c.RemotingAccessAddr)
	listen = net.JoinHostPort(c.BindAddress, strconv.Itoa(c.RemotingListenPort))
	return listen, net.JoinHostPort(cmp.Or(host, c.Advertised.Host), strconv.Itoa(cmp.Or(port, c.RemotingListenPort)))
}

func (l *loader) checkProxy(c *Config) {
	if _, err := c.ForwardAllowPrefixes(); err != nil {
		l.failKey("peregrine.forwardAllow", c, err.Error())
	}
	switch host, _, ok := splitAdvertise(c.RemotingAccessAddr); {
	case c.RemotingAccessAddr == "":
	case !ok || !validHost(host):
		l.failKey("remotingAccessAddr", c, "expected HOST or HOST:PORT")
	case c.RemotingListenPort == 0:
		c.RemotingListenPort = proxyPortDefault // a file of Apache's proxy need not name it
	}
}

const proxyPortDefault = 8080

// ProxyHTTP is the default address of a standalone proxy's HTTP endpoints.
const ProxyHTTP = "127.0.0.1:8090"

// LoadProxy is Load for the standalone proxy. It warns of the keys that only a broker has.
func (args Arguments) LoadProxy(env func(string) string, readFile func(string) ([]byte, error)) (*Config, Report, error) {
	l := newLoader()
	l.isProxy = true
	l.key("peregrine.http").Default = ProxyHTTP
	l.key("peregrine.namesrvListen").Default = Off
	c, report, err := l.load(args, env, readFile)
	switch {
	case err != nil:
		return nil, report, err
	case !c.NamesNameServers():
		return nil, report, errors.New("a proxy needs name servers; pass -n HOST:PORT, or set " + namesrvEnv)
	case c.GRPCListen == Off && c.RemotingListenPort == 0:
		return nil, report, errors.New("this proxy would open no port; set peregrine.grpcListen or remotingListenPort")
	}
	c.ProducerRules = l.producerRules(c)
	return c, l.report, nil
}
