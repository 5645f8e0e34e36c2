package config

import (
	"fmt"
	"io/fs"
	"os"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

func TestProxyCommandLineOfApache(t *testing.T) {
	load := func(conf, proxy string) (*Config, Report, error) {
		files := map[string]string{"broker.conf": conf, "rmq-proxy.json": proxy}
		return Cmdline.Load(strings.Fields("-n localhost:9876 --enable-proxy -c broker.conf -pc rmq-proxy.json"), noEnv,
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

func TestProxyFileInTheHomeDirectoryApplies(t *testing.T) {
	env := func(name string) string { return map[string]string{"ROCKETMQ_HOME": "/home"}[name] }
	files := func(content string) func(string) ([]byte, error) {
		return func(path string) ([]byte, error) {
			if path != "/home/conf/rmq-proxy.json" || content == "" {
				return nil, fs.ErrNotExist
			}
			return []byte(content), nil
		}
	}
	locked := files(`{"grpcServerPort":18081,"authenticationEnabled":true,"authorizationEnabled":true}`)
	withProxy := []string{"--enable-proxy"}
	if c, _, err := Cmdline.Load(withProxy, env, locked); err != nil || !c.AuthorizationEnabled || c.GRPCListen != "18081" {
		t.Errorf("a broker with its proxy ignores the file: %v", err)
	}
	if c, _, err := Cmdline.LoadProxy([]string{"-n", "localhost:9876"}, env, locked); err != nil || !c.AuthorizationEnabled {
		t.Errorf("a proxy ignores the file: %v", err)
	}
	if c, _, err := Load(nil, env, locked); err != nil || c.AuthorizationEnabled {
		t.Errorf("a broker without a proxy reads the file: %v", err)
	}
	if _, _, err := Cmdline.Load(withProxy, env, files("")); err != nil {
		t.Errorf("without the file: %v", err)
	}
	for _, key := range []string{"enableAcl", "aclEnable", "AuthenticationEnabled", "authorizationEnable", "tls.server.mode"} {
		if _, _, err := Cmdline.Load(withProxy, env, files(`{"`+key+`":true}`)); err == nil || !strings.Contains(err.Error(), key) {
			t.Errorf("%s: %v", key, err)
		}
	}
	for _, setting := range []string{"enableACL=true", "authenticationEnable=true"} {
		if _, _, err := Cmdline.LoadProxy([]string{"-n", "localhost:9876", setting}, env, files("")); err == nil {
			t.Errorf("a proxy starts with %s", setting)
		}
	}
}

// The files in testdata/proxy have the shapes that guides, charts and start scripts give them.
func TestWholeProxyFilesStart(t *testing.T) {
	const conf = `brokerName=b
authenticationEnabled=true
authenticationMetadataProvider=org.apache.rocketmq.auth.authentication.provider.LocalAuthenticationMetadataProvider
initAuthenticationUser={"username":"root","password":"of-the-broker"}
innerClientAuthenticationCredentials={"accessKey":"inner","secretKey":"of-the-broker"}
tlsCertPath=/broker.crt
tlsKeyPath=/broker.key
`
	for file, want := range map[string]string{
		"acl2.json":     "policies true, ACL 1.0 false, certificate /broker.crt, gRPC 0.0.0.0:8081",
		"upgraded.json": "policies true, ACL 1.0 false, certificate /broker.crt, gRPC 0.0.0.0:28081",
		"acl1.json":     "policies true, ACL 1.0 true, certificate /proxy.crt, gRPC 0.0.0.0:8081",
		"defaults.json": "policies false, ACL 1.0 false, certificate /broker.crt, gRPC 0.0.0.0:8081",
	} {
		read := func(path string) ([]byte, error) {
			if path == "broker.conf" {
				return []byte(conf), nil
			}
			return fs.ReadFile(os.DirFS("testdata/proxy"), strings.TrimPrefix(path, "/"))
		}
		if _, _, err := Cmdline.LoadProxy([]string{"-n", "ns:9876", "-pc", file}, noEnv, read); err != nil {
			t.Errorf("%s in a standalone proxy: %v", file, err)
		}
		c, _, err := Cmdline.Load([]string{"--enable-proxy", "-c", "broker.conf", "-pc", file}, noEnv, read)
		if err != nil {
			t.Errorf("%s: %v", file, err)
			continue
		}
		grpc, _ := c.GRPCAddr()
		got := fmt.Sprintf("policies %v, ACL 1.0 %v, certificate %s, gRPC %s", c.HasPolicies(), c.AclEnable, c.TLSServerCertPath, grpc)
		equal(t, file, got, want)
		_, password := c.InitUser()
		equal(t, file+": the administrator's password", password, "of-the-broker")
		_, password = c.InnerCredentials()
		equal(t, file+": the inner password", password, "of-the-broker")
	}
}

func TestTheFileOfApachesChartIsQuietInAProxy(t *testing.T) {
	c, report, err := Cmdline.LoadProxy([]string{"-pc", "testdata/proxy/chart.json"}, noEnv, os.ReadFile)
	if err != nil {
		t.Fatal(err)
	}
	equal(t, "remarks", strings.Join(report.Lines(), "\n"), "")
	equal(t, "rules", *c.ProducerRules, ProducerRules{4 << 20, 16384, 100, 64, -1, 7, 900, 3})

	_, report, _ = Cmdline.LoadProxy([]string{"-n", "ns:9876", "-pc", "file"}, noEnv, func(path string) ([]byte, error) {
		return []byte(map[string]string{"file": `{"maxMessageSize":8000000}`}[path]), nil
	})
	if got := lines(report.Lines()); !strings.HasPrefix(got, "file: maxMessageSize=8000000: a proxy can only lower") {
		t.Errorf("a limit above the brokers': %s", got)
	}
}

func TestTheProxysNameServersApplyUnlessTheBrokerHasItsOwn(t *testing.T) {
	for args, want := range map[string]string{"": "names:9876", "-n own:9876": "own:9876"} {
		c, _, err := Cmdline.Load(strings.Fields("--enable-proxy -pc testdata/proxy/chart.json "+args), noEnv, os.ReadFile)
		if err != nil {
			t.Fatal(err)
		}
		equal(t, "name servers with "+args, c.NamesrvAddr, want)
	}
}

func TestTheLongerChannelExpiredTimeoutApplies(t *testing.T) {
	for _, test := range []struct {
		conf          string
		ofProxy, want int64
	}{
		{"", 600_000, 600_000},
		{"", 20_000, 120_000},
		{"channelExpiredTimeout=300000", 120_000, 300_000},
		{"channelExpiredTimeout=30000", 60_000, 60_000},
	} {
		files := map[string]string{"broker.conf": test.conf, "rmq-proxy.json": fmt.Sprintf(`{"channelExpiredTimeout":%d}`, test.ofProxy)}
		read := func(path string) ([]byte, error) { return []byte(files[path]), nil }
		c, report, err := Cmdline.Load(strings.Fields("-c broker.conf -pc rmq-proxy.json"), noEnv, read)
		if err != nil {
			t.Fatal(err)
		}
		equal(t, fmt.Sprint("the time with ", files), c.ChannelExpiredTimeout, test.want)
		warns := strings.Contains(lines(report.Lines()), "the broker's time is longer")
		equal(t, fmt.Sprint("a warning with ", files), warns, test.want != test.ofProxy)
	}
}

func TestProxyFileAsPeopleSaveIt(t *testing.T) {
	load := func(proxy string) (*Config, Report, error) {
		return Cmdline.Load(strings.Fields("-c broker.conf -pc rmq-proxy.json"), noEnv,
			filesOf(map[string]string{"broker.conf": "authenticationEnabled=true", "rmq-proxy.json": proxy}))
	}
	const text = "{\r\n  // 端口\r\n  \"grpcServerPort\": 18081, /* \"x\" */\r\n  \"authenticationEnabled\": 0,\r\n} // end"
	files := testutil.WithByteOrderMarks(text)
	files["no mark"] = text
	files["a comment in GBK"] = strings.Replace(text, "端口", "\xb6\xcb\xbf\xda", 1)
	for encoding, file := range files {
		c, _, err := load(file)
		if err != nil {
			t.Fatalf("%s: %v", encoding, err)
		}
		equal(t, encoding+": port", c.GRPCListen, "18081")
		equal(t, encoding+": the broker's authentication", c.AuthenticationEnabled, true)
	}
	for line, cause := range map[string]string{
		`"tlsKeyPassword": hunter2`: "a text in double quotes", `"tlsKeyPassword": "hunter2\x"`: `\\ for a backslash`,
		`"a": 1 "b": 2`: "expecting ','",
	} {
		_, _, err := load("{\n" + line + "\n}")
		testutil.Contains(t, line, fmt.Sprint(err), "rmq-proxy.json: line 2", cause)
		equal(t, line+": the error has the secret", strings.Contains(fmt.Sprint(err), "hunter2"), false)
	}
}
