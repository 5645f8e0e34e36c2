package config

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"os/user"
	"slices"
	"strings"
)

// Environment variables.
const (
	envPrefix  = "PEREGRINE_"
	namesrvEnv = "NAMESRV_ADDR"
)

// FlagSpec is a flag of serve, which also reads PEREGRINE_<NAME> with dashes as underscores.
type FlagSpec struct {
	Name, Short string
	ApacheName  string // Apache's long option
	key         string // the key it sets, if any
	Usage       string // a `quoted` word is the placeholder; flags without one are boolean
}

// FlagSpecs lists the flags in the order of the help. Package cmdline parses them.
var FlagSpecs = [...]FlagSpec{
	{"config", "c", "configFile", "", "read this Apache RocketMQ broker.conf `FILE`"},
	{"namesrv", "n", "namesrvAddr", "namesrvAddr", "register with the name servers in `LIST`, separated by ;"},
	{"print-config", "p", "printConfigItem", "", "print the configuration and exit"},
	{"print-important", "m", "printImportantConfig", "", "print the important keys and exit"},
	{"store", "", "", "storePathRootDir", "keep the data in `DIR` (default ./peregrine-data; with -c, ~/store)"},
	{"port", "", "", "listenPort", "serve clients on `PORT` (default 10911)"},
	{"bind", "", "", "bindAddress", "listen on this `IP`; 0.0.0.0 is all (default: loopback; all with -c, -n, --advertise or --hosts)"},
	{"http", "", "", "peregrine.http", "serve console and metrics on `ADDR`: HOST:PORT, PORT or off (default 127.0.0.1:10920)"},
	{"advertise", "", "", "peregrine.advertise", "tell clients to connect to `HOST[:PORT]` (default: address of the default route)"},
	{"hosts", "", "", HostsKey, "form a cluster of the three machines in `LIST`, as in mq0,mq1,mq2"},
	{"dev", "", "", "peregrine.dev", "run for development: loopback, a small store in ./peregrine-dev, topics on first use"},
	{"enable-proxy", "", "", "", "as in mqbroker; gRPC is on unless peregrine.grpcListen=off"},
	{"proxy-config", "", "proxyConfigPath", "", "read the gRPC settings from this rmq-proxy.json `FILE`; also -pc"},
}

func (s FlagSpec) variable() string {
	return envPrefix + strings.ToUpper(strings.ReplaceAll(s.Name, "-", "_"))
}

// isServiceLink recognizes the PEREGRINE_PORT that Kubernetes gives to every container in a
// namespace that has a Service named peregrine.
func isServiceLink(value string) bool { return strings.HasPrefix(value, "tcp://") }

// Arguments is a parsed command line.
type Arguments struct {
	Flags    map[string]string // the flags that were given, by FlagSpec.Name; a switch is "true" or "false"
	Settings []string          // each is key=value
	// HostPosition is for reading the file of another node. It is that node's place in
	// peregrine.hosts, counted from 1. With 0, the node is this machine.
	HostPosition int
}

// Load is Arguments.Load for key=value settings without flags.
func Load(settings []string, env func(string) string, readFile func(path string) ([]byte, error)) (*Config, Report, error) {
	return Arguments{Settings: settings}.Load(env, readFile)
}

// Load builds a Config from the arguments after "serve", the environment and the configuration
// file. On failure the Config is nil, the Report is still valid, and the error joins all problems,
// with an *Error for each invalid setting. Call Resolve to fill in the host-dependent values.
func (args Arguments) Load(env func(string) string, readFile func(path string) ([]byte, error)) (*Config, Report, error) {
	return newLoader().load(args, env, readFile)
}

func (l *loader) load(args Arguments, env func(string) string, readFile func(string) ([]byte, error)) (*Config, Report, error) {
	l.inImage = env(LayoutEnv) == LayoutImage
	flags, err := l.readArguments(args, env)
	if err != nil {
		return nil, l.report, err
	}
	l.report.File = l.configFile(flags["config"], readFile)
	if l.report.File != "" {
		l.readFile(l.report.File, readFile)
	}
	l.report.ProxyFile = l.proxyFile(flags, env, readFile)
	if l.report.ProxyFile != "" {
		l.readProxyFile(l.report.ProxyFile, readFile)
	}
	l.ignoreClientsVariable(env)
	l.readBrokerVariables(env)
	lockTTL := l.readJavaProperties(env)
	l.readTLSFile(readFile)
	ownHost := l.deriveFromHosts(args.HostPosition, ThisMachine())
	c := l.build()
	c.ownHost = ownHost
	c.LockTTL = lockTTL
	c.Zone = env("ROCKETMQ_ZONE")
	if c.Dev {
		l.applyDevDefaults(c, env)
	}
	l.chooseBindAddress(c, env(LayoutEnv) != "")
	likeApache := (l.report.File != "" && !c.Dev) || env(LayoutEnv) != ""
	if _, set := l.settings["storePathRootDir"]; !set && likeApache && env("HOME") != "" {
		c.StorePathRootDir = defaultStore(env) // where Apache keeps the data
	}
	l.check(c)
	l.checkTLS(c)
	l.checkAccess(c, env("ROCKETMQ_HOME"))
	l.checkNodes(c)
	slices.SortStableFunc(l.report.Warnings, func(a, b Remark) int { return cmp.Compare(a.Origin.Line, b.Origin.Line) })
	if len(l.errs) > 0 {
		return nil, l.report, errors.Join(l.errs...)
	}
	return c, l.report, nil
}

// ignoreClientsVariable keeps a throw-away broker out of a real cluster. An administrator's shell
// often has NAMESRV_ADDR for the commands, and a broker that registers there takes real messages.
func (l *loader) ignoreClientsVariable(env func(string) string) {
	s := l.settings["namesrvAddr"]
	isBare := l.report.File == "" && env(LayoutEnv) == "" && !l.isProxy
	if isBare && s.Origin.Name == namesrvEnv {
		delete(l.settings, s.Key)
		l.warn(s, "is ignored by a broker without a configuration file; pass -n to register with these name servers")
	}
}

// Getenv is os.Getenv for Load. Like the JVM, it finds the home directory even if HOME is unset, as
// it is for many services. Some of the JavaProperties override a variable.
func Getenv(name string) string {
	value := cmp.Or(overridingProperty(name), os.Getenv(name))
	if name == "HOME" && value == "" {
		if u, err := user.Current(); err == nil {
			return u.HomeDir
		}
	}
	return value
}

type loader struct {
	keys     []Key
	fields   map[string]bool    // the names of keys
	guards   []string           // those of the keys that switch a protection on
	reasons  map[string]string  // why each known key is ignored
	settings map[string]Setting // the winning setting by canonical key
	namesrv  map[string]string  // the keys of a standalone name server; nil for a broker
	isProxy  bool               // the process has no broker
	inImage  bool
	report   Report
	errs     []error
}

func newLoader() *loader {
	l := &loader{keys: Keys(), fields: map[string]bool{}, reasons: map[string]string{}, settings: map[string]Setting{}}
	l.report.Origins = map[string]Origin{}
	for _, k := range l.keys {
		l.fields[k.Name] = true
		if k.Guard {
			l.guards = append(l.guards, k.Name)
		}
	}
	for _, k := range knownKeys() {
		l.reasons[k.name] = k.reason
	}
	return l
}

// readArguments processes flags, their environment variables and key=value arguments. It returns
// the flags that do not map to a key.
func (l *loader) readArguments(args Arguments, env func(string) string) (map[string]string, error) {
	own := map[string]string{}
	for _, spec := range FlagSpecs {
		value, origin := "", Origin{FromFlag, "--" + spec.Name, 0}
		if given, ok := args.Flags[spec.Name]; ok {
			value = given
		} else if value = env(spec.variable()); value != "" && !isServiceLink(value) {
			origin = Origin{FromEnv, spec.variable(), 0}
		} else {
			continue
		}
		if spec.key != "" {
			l.add(Setting{Key: spec.key, Value: trim(value), Origin: origin})
		} else {
			own[spec.Name] = trim(value)
		}
	}
	switch {
	case strings.EqualFold(own["print-config"], "true"):
		l.report.Print = PrintAll
	case strings.EqualFold(own["print-important"], "true"):
		l.report.Print = PrintImportant
	}
	if value := trim(env(namesrvEnv)); value != "" {
		l.add(Setting{Key: "namesrvAddr", Value: value, Origin: Origin{FromNamesrvEnv, namesrvEnv, 0}})
	}
	return own, l.readSettings(args.Settings)
}

// readSettings processes key=value arguments.
func (l *loader) readSettings(args []string) error {
	for _, arg := range args {
		key, value, ok := strings.Cut(arg, "=")
		if key = trim(key); !ok || key == "" {
			return fmt.Errorf("argument %q: expected key=value, for example listenPort=10911", arg)
		}
		l.add(Setting{Key: key, Value: trim(value), Origin: Origin{FromArgument, "", 0}})
	}
	return nil
}

func (l *loader) readFile(path string, readFile func(string) ([]byte, error)) {
	data, note, err := ReadConfFile(path, readFile)
	if note != "" {
		l.report.Notes = append(l.report.Notes, note)
	}
	if err != nil {
		if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
			err = pathErr.Err // avoid repeating the path
		}
		l.errs = append(l.errs, fmt.Errorf("configuration file %s: %w", path, err))
		return
	}
	for _, s := range l.fileSettings(path, data) {
		l.add(s)
	}
}

// fileSettings returns the settings in the text of a properties file: the last for each key.
func (l *loader) fileSettings(path string, text []byte) (settings []Setting) {
	entries, notes, err := readEntries(text)
	for _, note := range notes {
		l.report.Notes = append(l.report.Notes, path+":"+note)
	}
	if err != nil {
		l.errs = append(l.errs, fmt.Errorf("%s:%w", path, err))
	}
	last := map[string]entry{}
	for _, e := range entries {
		switch first, twice := last[e.key]; {
		case twice && first.isRespelled != e.isRespelled && first.value != e.value:
			// Apache RocketMQ reads only one of the spellings, so their order says nothing.
			l.errs = append(l.errs, fmt.Errorf("%s:%d: line %d gives %s another value; remove one line", path, e.line, first.line, e.key))
		case twice && l.knows(e.key): // an unknown key may be a part of a secret
			l.report.Notes = append(l.report.Notes, fmt.Sprintf("%s:%d: %s is given twice, this line wins over line %d",
				path, e.line, e.key, first.line))
		}
		last[e.key] = e
	}
	for i, e := range entries {
		if last[e.key] == e {
			settings = append(settings, Setting{Key: e.key, Value: trim(e.value), Origin: Origin{FromFile, path, e.line},
				padded: trim(e.value) != e.value, followsSecret: i > 0 && secretKey.MatchString(entries[i-1].key)})
		}
	}
	return settings
}

// knows reports whether a key has a field, is an alias, or is known to have no effect.
func (l *loader) knows(key string) bool {
	name, _ := canonicalName(key)
	return l.fields[name] || l.reasons[key] != ""
}

// add records a setting unless an earlier one takes precedence.
func (l *loader) add(s Setting) {
	name, _ := canonicalName(s.Key)
	if (!l.knows(s.Key) && l.screenUnknown(s)) || l.divert(name, s) {
		return
	}
	if !l.fields[name] {
		l.reportIgnored(s)
		return
	}
	if before, set := l.settings[name]; !set || overrides(s, before, name) {
		l.settings[name] = s
	}
}

// resemblesProtection returns the key of a protection that s was probably meant to switch on, or
// "". Ignoring such a setting would leave the protection off.
func (l *loader) resemblesProtection(s Setting) string {
	if switchValue(s.Value) == "false" {
		return ""
	}
	// enableACL is what Apache RocketMQ's proxy calls the broker's aclEnable.
	if suggest(s.Key, []string{"enableACL"}) != "" {
		return "aclEnable"
	}
	return suggest(s.Key, l.guards)
}

// overrides reports whether s takes precedence over before. The higher rank wins, then the
// canonical spelling, then the later setting.
func overrides(s, before Setting, name string) bool {
	if s.Origin.Rank != before.Origin.Rank {
		return s.Origin.Rank > before.Origin.Rank
	}
	return s.Key == name || before.Key != name
}

func (l *loader) warn(s Setting, text string) {
	l.report.Warnings = append(l.report.Warnings, Remark{s, text})
}

func (l *loader) fail(s Setting, reason string) {
	l.errs = append(l.errs, &Error{s, reason})
}

// suggestMax limits the number of unknown keys that get a suggestion.
const suggestMax = 50

// reportIgnored reports a key that has no field.
func (l *loader) reportIgnored(s Setting) {
	if s.Key == indexFlushKey {
		l.warn(s, indexFlushHint)
		return
	}
	if l.warnOfDifference(brokerDifferences, s) {
		return
	}
	if reason, ok := l.reasons[s.Key]; ok {
		l.report.NotApplicable = append(l.report.NotApplicable, Remark{s, reason})
		return
	}
	s = s.withoutValue()
	suggestion := ""
	if len(l.report.Unknown) < suggestMax {
		suggestion = suggest(s.Key, slices.Sorted(maps.Keys(l.fields)))
	}
	if suggestion == "" && len(l.report.Unknown) < suggestMax {
		suggestion = suggest(s.Key, slices.Sorted(maps.Keys(l.reasons)))
	}
	reason, text := "no such key", ""
	if suggestion != "" {
		text = "did you mean " + suggestion + "?"
		reason += "; " + text
	}
	if isOwnKey(s.Key) {
		l.fail(s, reason)
		return
	}
	l.report.Unknown = append(l.report.Unknown, Remark{s, text})
}

// build returns a Config from the settings and the defaults.
func (l *loader) build() *Config {
	c := &Config{}
	for _, k := range l.keys {
		s, set := l.settings[k.Name]
		if !set {
			k.setDefault(c, k.Default)
			continue
		}
		// An empty value is what a template leaves of a missing variable. It must not pass for a
		// choice, such as the choice to serve a secured store without a password.
		if s.Value != "" || k.Type == "text" {
			l.report.Origins[k.Name] = s.Origin
		}
		if _, note := canonicalName(s.Key); note != "" {
			l.warn(s, note+"; read as "+k.Name)
		}
		text, warning := s.Value, ""
		if k.Name == "tls.server.need.client.auth" && text == "required" { // as in Apache's example of TLS in containers
			l.warn(s, "read as require; Apache would ask no client for a certificate")
			text = "require"
		} else if s.lenient() {
			if text, warning = k.interpret(s); warning != "" {
				l.warn(s, warning)
			}
		}
		value, warning, err := k.parse(text)
		if err != nil && k.Has(TuningKey) && s.lenient() {
			l.warn(s, fmt.Sprintf("%v; using the default %s", err, k.Default))
			k.setDefault(c, k.Default)
			continue
		}
		if err != nil {
			l.fail(s, err.Error())
			continue
		}
		if warning != "" {
			l.warn(s, warning)
		}
		if text := fmt.Sprint(value); k.Only != nil && !slices.Contains(k.Only, text) {
			choices := strings.Join(k.Only, " or "+k.Name+"=")
			l.fail(s, fmt.Sprintf("%s; remove the line or set %s=%s", k.Why, k.Name, choices))
			continue
		}
		k.set(c, value)
		if k.Pending != "" && (value == true || k.Get(c) != k.Default) {
			l.report.Pending = append(l.report.Pending, Remark{s, k.Pending})
		}
	}
	return c
}
