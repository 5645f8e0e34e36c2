//go:build full

package clients

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/interop"
	"peregrine/wire"
)

// The quotas are set before a failover, and the gRPC SDK knows only a slave. java/Quotas.java has
// the checks.
func TestJavaClientsOverTheirQuotas(t *testing.T) {
	t.Parallel()
	k := interop.StartLockedDown(t, 3)
	classPath := interop.Need(t, "quotas", func() (string, error) { return interop.Tools.ClientClassPath(interop.ApacheVersion) })
	classPath = interop.Need(t, "quotas", interop.Tools.SDKClassPath) + string(os.PathListSeparator) + classPath
	kinds := []string{"pull", "pop", "lite", "sdkPush", "sdkSimple"}
	for _, kind := range kinds {
		// Without retries, a delivery that throttling has spoiled would be a dead letter.
		for _, line := range []string{"topic create KIND", "group create KIND-a --retries 0", "group create KIND-b --retries 0",
			"user create KIND --password-file admin-password", "acl grant KIND topic:KIND 'group:KIND-*' --actions pub,sub,get",
			"quota set user:KIND --produce-messages 100", "quota set topic:KIND --consume-messages 100"} {
			k.Run(strings.ReplaceAll(line, "KIND", kind), "")
		}
	}
	first := k.AwaitInSync()
	for _, group := range []string{"pop-a", "pop-b"} {
		_, err := first.Call(wire.RequestSetMessageRequestMode, nil, fmt.Sprintf(`{"topic":"pop","consumerGroup":%q,"mode":"POP"}`, group))
		interop.Must(t, err)
	}
	first.Kill()
	k.Run("produce orders later", "")
	k.Launch(first)
	slave := k.Others(k.AwaitInSync())[0]

	arguments := append(interop.ShortLivedJVM("512m"), "-Duser.home="+k.Dir, "-Dtls.enable=true", "-cp", classPath,
		filepath.Join(interop.Tools.Root, "java", "Quotas.java"),
		strings.Join(k.NameServers, ";"), interop.Address(slave.Ports.Broker+4), k.Admin.Credentials.SecretKey)
	out, err := interop.Command(k.Dir, "java", append(arguments, kinds...)...).CombinedOutput()
	t.Logf("%s", out)
	interop.Must(t, err)
}
