package config

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"strings"
)

// NamesrvHTTP is the default address of a standalone name server's HTTP endpoints.
const NamesrvHTTP = "127.0.0.1:9880"

// LoadNamesrv is Load for the standalone name server. It reads the properties file at path, if that
// is not empty, and key=value arguments, which take precedence. The keys that a name server shares
// with the broker go into the Config, under the same rules; all others are returned in the map.
func LoadNamesrv(path string, args []string, readFile func(string) ([]byte, error)) (*Config, map[string]string, Report, error) {
	l := newLoader()
	l.namesrv = map[string]string{}
	l.key("listenPort").Default = strconv.Itoa(defaultNamesrvPort)
	l.key("peregrine.http").Default = NamesrvHTTP
	l.key("peregrine.namesrvListen").Default = Off
	l.report.File = path
	if path != "" {
		l.readFile(path, readFile)
	}
	if err := l.readSettings(args); err != nil {
		return nil, nil, l.report, err
	}
	l.readControllerVariables(Getenv)
	l.readJavaProperties(Getenv)
	l.readTLSFile(readFile)
	c := l.build()
	l.chooseBindAddress(c, false)
	l.checkTLS(c)
	l.checkAddresses(c)
	l.checkStandaloneController(c)
	l.checkAccess(c, Getenv("ROCKETMQ_HOME"))
	l.checkNodes(c)
	if len(l.errs) > 0 {
		return nil, nil, l.report, errors.Join(l.errs...)
	}
	return c, l.namesrv, l.report, nil
}

// divert keeps a setting that only the standalone name server can interpret, and reports one
// that a proxy has no use for.
func (l *loader) divert(name string, s Setting) bool {
	if l.isProxy && name == "metricCollectorMode" && strings.ToLower(s.Value) != "on" {
		// Ignore the key without a warning. peregrine tells no client to export its metrics, and
		// with this value Apache's proxy collects none either.
		return true
	}
	if l.isProxy && !hasTrait(name, ProxyKey) && !isTLSKey(name) {
		// Hide the value in the warning, because it may be a secret.
		l.warn(s.withoutValue(), "has no effect in a proxy; the brokers decide, so set it in the broker.conf of each")
		return true
	}
	if l.namesrv == nil || hasTrait(name, NamesrvKey) || isTLSKey(name) {
		return false
	}
	value, _, err := spellings()[strings.ToLower(name)].parse(s.Value)
	if err != nil && !l.knows(name) { // a broker's key has no effect here, whatever its value
		l.fail(s, err.Error())
	}
	l.namesrv[s.Key] = fmt.Sprint(value)
	return true
}

// WriteNamesrv writes the keys that a standalone name server shares with the broker, merged with
// its own key=value lines, in sorted order.
func (c *Config) WriteNamesrv(w io.Writer, own []byte) error {
	lines := slices.Collect(strings.Lines(string(own)))
	return c.writeKeys(w, lines, func(k Key) bool { return k.Has(NamesrvKey) || isTLSKey(k.Name) })
}
