package config

import (
	"fmt"
	"strings"
	"testing"
)

func TestTrustedPeersIncludeTheNamedNodes(t *testing.T) {
	c, _ := mustLoad(t, "peregrine.trustedNetworks=203.0.113.0/24, office.example\nperegrine.forwardAllow=192.0.2.7\n"+
		"peregrine.hosts=mq0,mq1,mq2;mq3,mq4,198.51.100.5\nbrokerIP1=mq0\n")
	equal(t, "the trusted peers", fmt.Sprint(c.TrustedPeers()), "[203.0.113.0/24 198.51.100.5/32 192.0.2.7/32] [office.example mq3 mq4]")

	_, _, err := load("peregrine.trustedNetworks=203.0.113.0/33\n")
	if want := "broker.conf:1: peregrine.trustedNetworks=203.0.113.0/33: expected IP addresses"; !strings.Contains(fmt.Sprint(err), want) {
		t.Errorf("got the error %v, want %q", err, want)
	}
}

func TestOnlyVerifiedCertificatesCountAsAccessControl(t *testing.T) {
	const enforced = "tls.server.mode=enforcing\n"
	const required = "tls.server.need.client.auth=require\ntls.server.trustCertPath=ca.pem\n"
	const verified = "tls.server.authClient=true\n"
	for conf, want := range map[string]bool{
		enforced: false, enforced + required: false, required + verified: false, enforced + required + verified: true,
		"aclEnable=true\n": true, "authenticationEnabled=true\n": true,
	} {
		c, _ := mustLoad(t, conf)
		equal(t, conf, c.AdmitsOnlyKnownClients(), want)
	}
}
