package config

import (
	"fmt"
	"strings"
	"testing"
)

func TestHAPortAndPeers(t *testing.T) {
	const (
		acl     = "authenticationEnabled=true "
		inner   = `innerClientAuthenticationCredentials={"accessKey":"i","secretKey":"s"} `
		secret  = "peregrine.clusterSecret=0123456789abcdef0123456789abcdef "
		cluster = "enableControllerMode=true enableControllerInNamesrv=true controllerDLegerGroup=g controllerDLegerSelfId=a " +
			"controllerDLegerPeers=a-h:1;b-h:2;c-h:3 "
	)
	for _, c := range [][2]string{
		{"", "opens: false"},
		{"namesrvAddr=127.0.0.1:9876", "opens: false"},
		{"namesrvAddr=192.0.2.1:9876", "opens: true"},
		{"brokerRole=ASYNC_MASTER", "opens: true"},
		{"brokerRole=SLAVE brokerId=1", "opens: false"},
		{"haListenPort=7", "opens: true"},
		{acl + "haListenPort=7 brokerRole=ASYNC_MASTER", "opens: false"},
		{acl + inner + "haListenPort=7", "opens: false"},
		{acl + secret, "opens: false"},
		{acl + secret + "haListenPort=7", "opens: true"},
		{acl + "peregrine.apachePeers=::1,mq", "opens: true"},
		{acl + "peregrine.apachePeers=mq:9876,[::1]:9876", "opens: false"},
		{acl + secret + cluster, "opens: true"},
		{acl + inner + cluster, "peregrine.clusterSecret"},
		{acl + inner + "brokerRole=SLAVE brokerId=1", "peregrine.clusterSecret"},
		{acl + "peregrine.haAllow=10.0.0.1", "peregrine.clusterSecret"},
		{acl + cluster + "peregrine.apachePeers=h", "peregrine.clusterSecret"},
		{cluster + "tls.server.mode=enforcing", "peregrine.clusterSecret"},
		{"tls.server.mode=enforcing namesrvAddr=192.0.2.1:9876", "opens: false"},
		{"tls.server.mode=enforcing namesrvAddr=192.0.2.1:9876 tls.enable=false", "tls.enable=true"},
	} {
		cfg, report := mustLoad(t, strings.ReplaceAll(c[0], " ", "\n"))
		got := fmt.Sprint("opens: ", cfg.OpensHAPort(report.Origins))
		if err := cfg.CheckPeers(); err != nil {
			got = err.Error()
		}
		if !strings.Contains(got, c[1]) {
			t.Errorf("%s: %s", c[0], got)
		}
	}
}
