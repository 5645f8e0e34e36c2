package embedded

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"peregrine/cli"
	"peregrine/internal/testutil"
)

// expectOffline is expect for a command that works on a directory.
func expectOffline(t *testing.T, line, want string) {
	t.Helper()
	var out strings.Builder
	cli.Main("", strings.Fields(line), &out, &out)
	if !strings.Contains(out.String(), want) {
		t.Errorf("%s: no %q in\n%s", line, want, &out)
	}
}

func TestToolsRecognizeADevelopmentStore(t *testing.T) {
	o := Options{Dir: t.TempDir()}
	b := ForTest(t, o)
	expect(t, b, "produce orders kept -k key", "broker-a")
	testutil.Must(t, b.Close())

	const doctor = "doctor --bind 127.0.0.1 --port 0 --http off peregrine.grpcListen=off peregrine.namesrvListen=off --store "
	expectOffline(t, doctor+o.Dir, "add --dev")
	expectOffline(t, doctor+filepath.Dir(o.Dir)+" --dev", "has not created")

	testutil.Must(t, os.RemoveAll(filepath.Join(o.Dir, "consumequeue")))
	testutil.Must(t, os.RemoveAll(filepath.Join(o.Dir, "index")))
	expectOffline(t, "dump --repair --yes "+o.Dir, "")
	expectOffline(t, "dump consumequeue "+o.Dir, "orders")
	expect(t, ForTest(t, o), "message key orders key", "kept")
}

func TestVerifyOfADevelopmentStoreIgnoresTheClientsNameServer(t *testing.T) {
	o := Options{Dir: t.TempDir()}
	b := ForTest(t, o)
	expect(t, b, "produce orders kept", "broker-a")
	testutil.Must(t, b.Close())

	t.Setenv("NAMESRV_ADDR", "127.0.0.1:19876")
	expectOffline(t, "dump --verify "+o.Dir, "\n0 findings")
}

func TestAnEmbeddedBrokerWaitsForSyncsOnlyIfAsked(t *testing.T) {
	expect(t, ForTest(t, Options{}), "config get flushDiskType", "ASYNC_FLUSH")

	durable := ForTest(t, Options{Settings: map[string]string{"flushDiskType": "SYNC_FLUSH"}})
	expect(t, durable, "config get flushDiskType", " SYNC_FLUSH")
}
