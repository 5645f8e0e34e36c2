package config

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// proxyKeys maps the settings of Apache RocketMQ's proxy (ProxyConfig, AuthConfig) to ours.
var proxyKeys = map[string]string{
	"grpcServerPort": "peregrine.grpcListen", "enableTopicMessageTypeCheck": "enableTopicMessageTypeCheck",
	"tlsCertPath": "tlsCertPath", "tlsKeyPath": "tlsKeyPath", "tlsTestModeEnable": "tlsTestModeEnable",
	"enableACL": "aclEnable", "authenticationEnabled": "authenticationEnabled", "authorizationEnabled": "authorizationEnabled",
	"initAuthenticationUser": "initAuthenticationUser", "innerClientAuthenticationCredentials": "innerClientAuthenticationCredentials",
}

var proxyAccessKeys = []string{"enableACL", "authenticationEnabled", "authorizationEnabled"}

// proxyArguments rewrites the proxy's option -pc, which would otherwise be read as -p -c.
func proxyArguments(args []string) []string {
	args = slices.Clone(args)
	if i := slices.Index(args, "-pc"); i >= 0 {
		args[i] = "--proxy-config"
	}
	return args
}

// readProxyFile reads an rmq-proxy.json. Its settings take precedence over those of broker.conf,
// except that it cannot switch access control off.
func (l *loader) readProxyFile(path string, readFile func(string) ([]byte, error)) {
	var settings map[string]json.RawMessage
	data, err := readFile(path)
	if err == nil {
		err = json.Unmarshal(data, &settings)
	}
	if err != nil {
		l.errs = append(l.errs, fmt.Errorf("proxy configuration file %s: %w", path, err))
		return
	}
	for _, name := range slices.Sorted(maps.Keys(settings)) {
		s := Setting{Key: name, Value: string(settings[name]), Origin: Origin{FromFile, path, 0}}
		_ = json.Unmarshal(settings[name], &s.Value) // unquotes a string
		key, ok := proxyKeys[name]
		if !ok {
			s.Value = "…" // it may be a secret
			l.report.NotApplicable = append(l.report.NotApplicable, Remark{s, "specific to Apache's proxy"})
			continue
		}
		s.Key = key
		if !slices.Contains(proxyAccessKeys, name) || !strings.EqualFold(s.Value, "false") {
			l.add(s)
		}
	}
}
