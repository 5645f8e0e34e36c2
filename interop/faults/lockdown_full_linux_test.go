//go:build full

package faults

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"

	"peregrine/internal/tlsconfig"
	"peregrine/internal/tlsconfig/tlstest"
	"peregrine/interop"
	"peregrine/wire"
	wireclient "peregrine/wire/client"
)

// The user of all applications in a locked-down cluster.
const applicationUser, applicationPassword = "application", "application-secret"

func (c *cluster) isLockedDown() bool { return c.admin.TLS != nil }

// securityFile returns the path of a file that "peregrine security init" has written.
func (c *cluster) securityFile(name string) string { return filepath.Join(c.dir, "security", name) }

// lockDown gives the three nodes the settings that "peregrine security init" writes for them, with
// access control and enforced TLS. The nodes must not have started yet.
func (c *cluster) lockDown() {
	interop.PeregrineOnly(c.t)
	interop.Must(c.t, interop.RunProgram(c.dir, interop.PeregrineBinary(c.t), "security", "init", c.securityFile(""),
		"--hosts", "mq0,mq1,mq2", "--names", "mq,broker-a"))
	password, err := wireclient.ReadSecret(c.securityFile("admin-password"))
	interop.Must(c.t, err)
	c.admin.Credentials = wire.Credentials{AccessKey: "admin", SecretKey: password}
	trust := tlstest.Client(c.t, tlsconfig.Files{CA: c.securityFile("ca.pem")})
	trust.ServerName = "mq" // the test dials IP addresses, which the certificates lack
	c.admin.TLS = trust.Clone

	for i, n := range c.nodes {
		text, err := os.ReadFile(c.securityFile(fmt.Sprint("n", i, "/broker.conf")))
		interop.Must(c.t, err)
		for line := range strings.Lines(string(text)) {
			if key, value, ok := strings.Cut(strings.TrimSpace(line), "="); ok && key != "storePathRootDir" && key != "bindAddress" {
				n.Conf[key] = value
			}
		}
		delete(n.Conf, "peregrine.hosts")
		n.Security = c.admin
	}
}

func (c *cluster) addApplicationUser() {
	file := c.securityFile("application-password")
	interop.Must(c.t, os.WriteFile(file, []byte(applicationPassword), 0o600))
	for _, line := range []string{
		"user create " + applicationUser + " --password-file " + file,
		"acl grant " + applicationUser + " topic:* group:* --actions pub,sub,get",
	} {
		if out, err := c.command(strings.Fields(line)...); err != nil {
			c.t.Fatalf("%s: %v\n%s", line, err, out)
		}
	}
}

// asAdministrator returns a command that runs its arguments with the environment of the
// administrator, or nothing if the cluster is not locked down.
func (c *cluster) asAdministrator() []string {
	if !c.isLockedDown() {
		return nil
	}
	return []string{"sh", "-c", `. "$0" && exec "$@"`, c.securityFile("admin.env")}
}

// asApplication is asAdministrator for an application.
func (c *cluster) asApplication() []string {
	if !c.isLockedDown() {
		return nil
	}
	ca := c.securityFile("ca.pem")
	return []string{"env", "CLIENT_USER=" + applicationUser, "CLIENT_PASSWORD=" + applicationPassword,
		"GRPC_DEFAULT_SSL_ROOTS_FILE_PATH=" + ca,
		"JAVA_TOOL_OPTIONS=-Dtls.enable=true -Dtls.test.mode.enable=false -Dtls.client.authServer=true -Dtls.client.trustCertPath=" + ca}
}
