//go:build full

package interop

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/wire"
)

// The quotas are set before a failover, and the gRPC SDK knows only a slave. java/Quotas.java has
// the checks.
func TestJavaClientsOverTheirQuotas(t *testing.T) {
	t.Parallel()
	k := startLockedDown(t, 3)
	classPath := need(t, "quotas", func() (string, error) { return bed.tools.ClientClassPath(apacheVersion) })
	classPath = need(t, "quotas", bed.tools.SDKClassPath) + string(os.PathListSeparator) + classPath
	kinds := []string{"pull", "pop", "lite", "sdkPush", "sdkSimple"}
	for _, kind := range kinds {
		// Without retries, a delivery that throttling has spoiled would be a dead letter.
		for _, line := range []string{"topic create KIND", "group create KIND-a --retries 0", "group create KIND-b --retries 0",
			"user create KIND --password-file admin-password", "acl grant KIND topic:KIND 'group:KIND-*' --actions pub,sub,get",
			"quota set user:KIND --produce-messages 100", "quota set topic:KIND --consume-messages 100"} {
			k.run(strings.ReplaceAll(line, "KIND", kind), "")
		}
	}
	first := k.awaitInSync()
	for _, group := range []string{"pop-a", "pop-b"} {
		_, err := first.call(wire.RequestSetMessageRequestMode, nil, fmt.Sprintf(`{"topic":"pop","consumerGroup":%q,"mode":"POP"}`, group))
		must(t, err)
	}
	first.kill()
	k.run("produce orders later", "")
	k.launch(first)
	slave := k.others(k.awaitInSync())[0]

	arguments := append(shortLivedJVM("512m"), "-Duser.home="+k.dir, "-Dtls.enable=true", "-cp", classPath,
		filepath.Join(bed.tools.Root, "java", "Quotas.java"),
		strings.Join(k.nameServers, ";"), address(slave.ports.broker+4), k.admin.Credentials.SecretKey)
	out, err := command(k.dir, "java", append(arguments, kinds...)...).CombinedOutput()
	t.Logf("%s", out)
	must(t, err)
}
