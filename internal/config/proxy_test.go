package config

import (
	"strings"
	"testing"
)

func TestProxyCommandLineOfApache(t *testing.T) {
	load := func(conf, proxy string) (*Config, Report, error) {
		files := map[string]string{"broker.conf": conf, "rmq-proxy.json": proxy}
		return Load(strings.Fields("-n localhost:9876 --enable-proxy -c broker.conf -pc rmq-proxy.json"), noEnv,
			func(path string) ([]byte, error) { return []byte(files[path]), nil })
	}
	c, report, err := load("", `{"namesrvAddr":"secret","grpcServerPort":18081,"tlsKeyPath":"/k","enableTopicMessageTypeCheck":false}`)
	if err != nil {
		t.Fatal(err)
	}
	addr, _ := c.GRPCAddr()
	equal(t, "address", addr, "0.0.0.0:18081")
	equal(t, "key", c.TLSServerKeyPath, "/k")
	equal(t, "type check", c.EnableTopicMessageTypeCheck, false)
	equal(t, "print", report.Print, PrintNothing)
	if lines := strings.Join(report.Lines(), "\n"); !strings.Contains(lines, "namesrvAddr") || strings.Contains(lines, "secret") {
		t.Errorf("report: %s", lines)
	}
	for _, files := range [][2]string{
		{"", `{"authorizationEnabled":"true"}`}, {"", `{`}, {"", `{"grpcServerPort":10911}`},
		{"authorizationEnabled=true", `{"authorizationEnabled":false}`}, {"peregrine.grpcAdvertise=8081", `{}`},
	} {
		if _, _, err := load(files[0], files[1]); err == nil {
			t.Errorf("%q starts", files)
		}
	}
}
