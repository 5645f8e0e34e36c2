package main

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"path/filepath"

	"peregrine/wire"
	"peregrine/wire/client"
)

// The load comes from a normal user, because brokers do not look at the policies of a Super user.
var (
	adminUser = wire.Credentials{AccessKey: "compare-admin", SecretKey: "admin-password"}
	loadUser  = wire.Credentials{AccessKey: "compare-load", SecretKey: "load-password"}
)

// securedSettings switch on ACL 2.0. By default both brokers accept TLS, with a self-signed
// certificate.
func securedSettings() map[string]string {
	const module = "org.apache.rocketmq.auth."
	return map[string]string{
		"authenticationEnabled": "true", "authorizationEnabled": "true",
		"authenticationMetadataProvider": module + "authentication.provider.LocalAuthenticationMetadataProvider",
		"authorizationMetadataProvider":  module + "authorization.provider.LocalAuthorizationMetadataProvider",
		"initAuthenticationUser":         fmt.Sprintf(`{"username":%q,"password":%q}`, adminUser.AccessKey, adminUser.SecretKey),
	}
}

// securedNodeSettings let the nodes of a cluster with access control reach each other. peregrine's
// nodes then encrypt their replication too, which Apache cannot do.
func (s *side) securedNodeSettings() map[string]string {
	if s.isApache() {
		credentials := fmt.Sprintf(`{"accessKey":%q,"secretKey":%q}`, adminUser.AccessKey, adminUser.SecretKey)
		return map[string]string{"innerClientAuthenticationCredentials": credentials}
	}
	return map[string]string{"peregrine.clusterSecretFile": s.clusterSecretFile(), "tls.server.mode": "enforcing"}
}

func (s *side) clusterSecretFile() string { return filepath.Join(s.dir, "cluster-secret") }

func securityOf(user wire.Credentials) client.Security {
	return client.Security{Credentials: user, TLS: func() *tls.Config { return &tls.Config{InsecureSkipVerify: true} }}
}

func createLoadUser(addr string) error {
	conn, err := securityOf(adminUser).Dial(context.Background(), addr, wire.EncodingJSON)
	if err != nil {
		return err
	}
	c := client.New(conn, client.Options{})
	defer c.Close()
	user, _ := json.Marshal(wire.UserInfo{Username: loadUser.AccessKey, Password: loadUser.SecretKey, UserType: wire.UserNormal})
	_, err = c.Call(context.Background(), wire.RequestAuthCreateUser, wire.UserRequestHeader{Username: loadUser.AccessKey}, user)
	if err != nil {
		return err
	}
	var policy wire.PolicyInfo
	for _, resource := range []string{"Topic:PeregrineBench*", "Group:peregrine_bench*", "Cluster:*"} {
		entry := wire.PolicyEntryInfo{Resource: resource, Actions: []string{"All"}, Decision: wire.DecisionAllow}
		policy.Entries = append(policy.Entries, entry)
	}
	policy.PolicyType = wire.PolicyCustom
	subject := wire.SubjectUser + loadUser.AccessKey
	acl, _ := json.Marshal(wire.ACLInfo{Subject: subject, Policies: []wire.PolicyInfo{policy}})
	_, err = c.Call(context.Background(), wire.RequestAuthCreateACL, wire.ACLRequestHeader{Subject: subject}, acl)
	return err
}
