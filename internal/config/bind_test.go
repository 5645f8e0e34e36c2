package config

import (
	"fmt"
	"io/fs"
	"os"
	"strings"
	"testing"
)

func TestBrokerListensOnLoopbackUnlessSomethingAsksForMore(t *testing.T) {
	const loopback, all = "127.0.0.1", "0.0.0.0"
	packaged, err := os.ReadFile("../../deploy/package/broker.conf")
	if err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct{ conf, args, env, want string }{
		{want: loopback},
		{args: "--store data --port 20911 flushDiskType=SYNC_FLUSH fetchNamesrvAddrByAddressServer=false", want: loopback},
		{env: "NAMESRV_ADDR=localhost:9876", want: loopback},
		{conf: string(packaged), want: loopback},
		{conf: string(packaged) + "brokerName=broker-a\n", want: loopback},
		{args: "--dev --advertise 10.0.0.5 bindAddress=auto", want: loopback},

		{conf: "# nothing\n", want: all},
		{args: "--bind 0.0.0.0", want: all},
		{args: "--advertise 10.0.0.5", want: all},
		{args: "brokerIP1=mq0", want: all},
		{args: "authenticationEnabled=true", want: all},
		{args: "-n 127.0.0.1:9876", want: all},
		{args: "--hosts mq0,mq1,mq2 --advertise mq1", want: all},
		{args: "peregrine.trustedNetworks=203.0.113.0/24", want: all},
		{conf: string(packaged), env: "NAMESRV_ADDR=10.0.0.9:9876", want: all},
		{env: "PEREGRINE_ADVERTISE=127.0.0.1", want: all},
		{env: "PEREGRINE_LAYOUT=archive", want: all},
		{env: "PEREGRINE_LAYOUT=image", want: all},
		{conf: string(packaged) + "brokerIP1=mq0\n", want: all},
		{conf: string(packaged) + "namesrvAddr=mq0:9876\n", want: all},

		{args: "--bind 10.0.0.5", want: "10.0.0.5"},
		{conf: "bindAddress=127.0.0.1\nbrokerIP1=mq0\n", want: loopback},
	} {
		args := strings.Fields(tt.args)
		if tt.conf != "" {
			args = append(args, "-c", "broker.conf")
		}
		name, value, _ := strings.Cut(tt.env, "=")
		env := func(variable string) string { return map[string]string{name: value}[variable] }
		c, _, err := Cmdline.Load(args, env, func(path string) ([]byte, error) {
			if path != "broker.conf" {
				return nil, fs.ErrNotExist
			}
			return []byte(tt.conf), nil
		})
		if err != nil {
			t.Fatalf("%+v: %v", tt, err)
		}
		equal(t, fmt.Sprintf("bindAddress for %+v", tt), c.BindAddress, tt.want)
	}
}

func TestOtherRolesListenOnAllAddresses(t *testing.T) {
	for _, settings := range [][]string{nil, {"bindAddress=auto"}} {
		namesrv, _, _, err := LoadNamesrv("", settings, nil)
		if err != nil {
			t.Fatal(err)
		}
		equal(t, "the name server's bindAddress", namesrv.BindAddress, "0.0.0.0")
	}
	proxy, _, err := Cmdline.LoadProxy(nil, func(name string) string { return map[string]string{namesrvEnv: "localhost:9876"}[name] }, nil)
	if err != nil {
		t.Fatal(err)
	}
	equal(t, "the proxy's bindAddress", proxy.BindAddress, "0.0.0.0")
}
