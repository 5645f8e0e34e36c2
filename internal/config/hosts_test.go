package config

import (
	"fmt"
	"net/netip"
	"strings"
	"testing"
)

const sixHosts = "peregrine.hosts=mq0,mq1,mq2;mq3,mq4,mq5\n"

func TestApachesKeysFollowFromTheHosts(t *testing.T) {
	const common = "enableControllerMode=true controllerDLegerPeers=n0-mq0:9878;n1-mq1:9878;n2-mq2:9878 " +
		"namesrvAddr=mq0:9876;mq1:9876;mq2:9876 totalReplicas=3 minInSyncReplicas=2 allAckInSyncStateSet=true "
	for host, want := range map[string]string{
		"mq1": "brokerName=broker-a enableControllerInNamesrv=true controllerDLegerSelfId=n1 peregrine.haAllow=mq0,mq1,mq2",
		"mq5": "brokerName=broker-b enableControllerInNamesrv=false controllerDLegerSelfId= peregrine.haAllow=mq3,mq4,mq5",
	} {
		c, report := mustLoad(t, sixHosts, "peregrine.advertise="+host)
		equal(t, "warnings on "+host, strings.Join(report.Lines(), "\n"), "")
		for setting := range strings.FieldsSeq(common + want) {
			key, value, _ := strings.Cut(setting, "=")
			equal(t, key+" on "+host, keyNamed(t, key).Get(c), value)
		}
		equal(t, "mq1:9876 is the name server of "+host, c.IsEmbeddedNamesrv("mq1:9876"), host == "mq1")

		var printed strings.Builder
		equal(t, "the error of printing", c.Write(&printed, false), nil)
		mustLoad(t, printed.String())
	}
}

func TestKeysMayRepeatOrExtendTheHosts(t *testing.T) {
	c, _ := mustLoad(t, sixHosts+"brokerIP1=mq1\nbrokerName=own\nnamesrvAddr=mq2:9876;127.0.0.1:9876;mq0:9876;apache:9876\n"+
		"controllerDLegerPeers=n2-mq2:9878; n0-mq0:9878; n1-mq1:9878")
	equal(t, "brokerName", c.BrokerName, "own")
	equal(t, "name servers", len(c.NameServers()), 4)
	if _, err := NewLive(c, nil).Check(map[string]string{"namesrvAddr": "apache:9876"}); err == nil {
		t.Error("a change at run time was accepted, although the next start would refuse it")
	}
}

func TestAKeyThatContradictsTheHostsIsNamedWithThem(t *testing.T) {
	for setting := range strings.FieldsSeq("enableControllerMode=false enableControllerInNamesrv=false controllerDLegerSelfId=n0 " +
		"controllerDLegerPeers=n1-mq1:9878 controllerAddr=x:9878 totalReplicas=1 namesrvAddr=mq1:9876 peregrine.namesrvListen=9000") {
		_, _, err := load(sixHosts + "brokerIP1=mq1\n" + setting)
		for _, want := range []string{setting + ": contradicts", strings.TrimSpace(sixHosts)} {
			if !strings.Contains(fmt.Sprint(err), want) {
				t.Errorf("%s: got %v, want an error with %q", setting, err, want)
			}
		}
	}
}

func TestANodeFindsItselfAmongTheHosts(t *testing.T) {
	m := Machine{
		Hostname: func() (string, error) { return "mq1.east", nil },
		Interfaces: func() ([]Interface, error) {
			return []Interface{{Addrs: []netip.Addr{netip.MustParseAddr("127.0.0.1"), netip.MustParseAddr("10.0.0.3")}}}, nil
		},
	}
	for settings, want := range map[string]string{
		"mq10,MQ1,mq2":                                        "is MQ1",
		"mq1.west.example,mq1.east.example,c":                 "is mq1.east.example",
		"10.0.0.1,10.0.0.2,10.0.0.3":                          "is 10.0.0.3",
		"a,b,c brokerIP1=b":                                   "is b",
		"127.0.0.1,127.0.0.2,127.0.0.3 bindAddress=127.0.0.2": "is 127.0.0.2",
		"a,b,c":                     "neither the name of this machine, mq1.east,",
		"mq0,mq1,mq2 brokerIP1=mq0": "brokerIP1=mq0 names another node",
		"mq0,mq1":                   "expected three hosts",
		"mq0,mq1,mq0":               "listed twice",
		"mq0:9876,mq1,mq2":          "has no ports",
	} {
		l := newLoader()
		equal(t, "the error of the settings", l.readSettings(strings.Fields(HostsKey+"="+settings)), nil)
		own := l.deriveFromHosts(0, m)
		if got := fmt.Sprint("is ", own, l.errs); !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q", settings, got, want)
		}
	}
}
