package config

import (
	"fmt"
	"io/fs"
	"strings"
	"testing"
)

func TestTLSFile(t *testing.T) {
	files := map[string]string{
		"broker.conf": "tls.server.certPath=/conf\ntls.server.keyPath=/conf\ntls.enable=true\ntls.client.authServer=true\n",
		defaultTLSFile: "tls.test.mode.enable=false\ntls.server.certPath=/file\ntls.ciphers=file\ntls.server.mode=enforcing\n" +
			"listenPort=1\n",
	}
	read := func(path string) ([]byte, error) {
		if text, ok := files[path]; ok {
			return []byte(text), nil
		}
		return nil, fs.ErrNotExist
	}
	describe := func(c *Config, report Report, err error) string {
		if err != nil {
			return err.Error()
		}
		return fmt.Sprintln(c.TLSServerCertPath, c.TLSServerKeyPath, c.TLSCiphers, c.TLSServerMode, c.UseTLS, len(report.Warnings))
	}
	const want = "/file /conf argument permissive true 2\n"
	equal(t, "broker", describe(Cmdline.Load([]string{"-c", "broker.conf", "tls.ciphers=argument"}, noEnv, read)), want)
	c, _, report, err := LoadNamesrv("broker.conf", []string{"tls.ciphers=argument"}, read)
	equal(t, "name server", describe(c, report, err), want)
	equal(t, "missing", describe(Cmdline.Load([]string{"tls.config.file=/x"}, noEnv, read)), "tls.config.file /x: file does not exist")
}

func TestTLSSettingsThatProtectLessThanTheySuggest(t *testing.T) {
	const verified = "tls.server.authClient=true\ntls.server.trustCertPath=/ca\n"
	for conf, want := range map[string]string{
		"tls.server.need.client.auth=must":                                "error: expected one of",
		"tls.server.mode=strict":                                          "error: expected one of",
		"tls.test.mode.enable=false":                                      "error: a certificate is required",
		"tls.server.need.client.auth=require\ntls.server.authClient=true": "error: tls.server.trustCertPath",
		"tls.server.need.client.auth=OPTIONAL":                            "warning: any client certificate",
		verified + "tls.server.need.client.auth=require":                  "warning: plaintext clients",
		verified:                 "warning: not asked",
		"tls.server.certPath=/c": "warning: Apache would ignore",
		"useTLS=true":            "warning: not verified",
	} {
		_, report, err := load(conf)
		got := "warning: " + lines(report.Lines())
		if err != nil {
			got = "error: " + err.Error()
		}
		if kind, text, _ := strings.Cut(want, ": "); !strings.HasPrefix(got, kind) || !strings.Contains(got, text) ||
			strings.Contains(got, "hunter2") {
			t.Errorf("%q: %s", conf, got)
		}
	}
}
