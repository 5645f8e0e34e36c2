package config

import (
	"fmt"
	"strings"
	"testing"
)

func TestDevRefusesAProductionFile(t *testing.T) {
	// The first line of each file is the one to blame.
	for _, conf := range []string{
		"bindAddress=0.0.0.0",
		"brokerIP1=192.0.2.1",
		"peregrine.advertise=mq.example:10911",
		"peregrine.grpcAdvertise=mq.example:8081",
		"remotingAccessAddr=mq.example\nremotingListenPort=8080",
		"namesrvAddr=localhost:19876",
		"brokerRole=SLAVE\nbrokerId=1\nhaMasterAddress=127.0.0.1:20912",
		"dLegerPeers=a-h:1;b-h:2;c-h:3\ndLegerSelfId=a\nenableDLegerCommitLog=true",
		"messageStorePlugIn=" + tieredPlugIn + "\ntieredStoreFilePath=/tier\ntieredBackendServiceProvider=" + posixProvider,
		"storePathDLedgerCommitLog=/data",
		"storePathEpochFile=/data/epochs",
	} {
		mustLoad(t, conf)
		_, _, err := load(conf, "--dev")
		if text := fmt.Sprint(err); !strings.HasPrefix(text, "broker.conf:1: ") || !strings.Contains(text, "--dev") {
			t.Errorf("%q: %v", conf, err)
		}
	}
}

func TestDevObeysTheCommandLine(t *testing.T) {
	mustLoad(t, "namesrvAddr=localhost:9876\nbrokerIP1=127.0.0.1", "--dev")
	mustLoad(t, "brokerIP1=192.0.2.1", "--dev", "--bind", "0.0.0.0", "--advertise", "mq")
	mustLoad(t, "", "--dev", "-n", "localhost:19876", "brokerRole=SLAVE", "brokerId=1")
	if _, _, err := load("", "--dev", "brokerRole=SLAVE", "brokerId=1", "haMasterAddress=192.0.2.1:10912"); err == nil {
		t.Error("a master on another machine was accepted")
	}
}

func TestRunningDevBrokerStaysOnLoopback(t *testing.T) {
	c, report := mustLoad(t, "metricsExporterType=PROM", "--dev")
	c.Advertised = Address{Host: "192.0.2.1", Local: true}
	if addr, _ := c.ExporterAddr(); !IsLoopback(addr) {
		t.Errorf("the exporter listens on %s", addr)
	}
	_, err := NewLive(c, report.Origins).Change(map[string]string{"namesrvAddr": "192.0.2.1:9876"}, func([]Change) {})
	if !strings.Contains(fmt.Sprint(err), "other machines") {
		t.Errorf("changing the name server: %v", err)
	}
}

func TestDevInTheImageServesPublishedPorts(t *testing.T) {
	variables := map[string]string{LayoutEnv: LayoutImage}
	env := func(name string) string { return variables[name] }
	c, report, err := Cmdline.Load([]string{"--dev"}, env, nil)
	if err != nil {
		t.Fatal(err)
	}
	equal(t, "bind, advertised, messages", fmt.Sprint(c.BindAddress, " ", c.BrokerIP1, " ", c.ConsoleMessages), "0.0.0.0 127.0.0.1 all")

	live := NewLive(c, report.Origins)
	accepts := func(address string) bool {
		_, err := live.Change(map[string]string{"peregrine.advertise": address}, func([]Change) {})
		return err == nil
	}
	equal(t, "an address is accepted", accepts("docker:32768"), true)
	equal(t, "its removal is accepted", accepts(""), false)
	equal(t, "an invalid port is accepted", accepts("docker:x"), false)
	equal(t, "advertised", live.Get().Advertised.HostPort(c.ListenPort), "docker:32768")

	variables["KUBERNETES_SERVICE_HOST"] = "192.0.2.1"
	c, _, _ = Cmdline.Load([]string{"--dev"}, env, nil)
	equal(t, "brokerIP1 of a pod", c.BrokerIP1, "")
}
