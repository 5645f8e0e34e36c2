package cli

import (
	"crypto/tls"
	"crypto/x509"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"peregrine/internal/testutil"
)

func TestSecurityInit(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "sécure")
	for _, c := range [][2]string{
		{"--hosts a,b", "failed: one host or three"},
		{"--hosts a:100,a:101,b", "failed: two nodes would use"},
		{"--hosts a;b", "failed: expected HOST"},
		{"--hosts 127.0.0.1,127.0.0.1,::1", "n2/broker.conf"},
		{"", "failed: already has admin-password"},
	} {
		expectOutput(t, c[0], run("security init "+dir+" "+c[0]), c[1])
	}
	err := filepath.Walk(dir, func(path string, info fs.FileInfo, err error) error {
		if err == nil && info.Mode()&0o077 != 0 {
			t.Errorf("%s has mode %v", path, info.Mode())
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range [][2]string{
		{"", "nodes prove who they are"},
		{"peregrine.apachePeers=10.0.0.1", "every process at 10.0.0.1"},
		{"cleanFileForciblyEnable=true", "a full disk deletes the unexpired"},
		{"metricsExporterType=PROM", "add /metrics to authenticationWhitelist"},
		{"peregrine.listingsNeedUser=false", "peregrine.trustedProxies"},
		{`peregrine.clusterSecretFile= innerClientAuthenticationCredentials={"accessKey":"a","secretKey":"b"}`, "sign as the inner user"},
		{"peregrine.clusterSecretFile=", "must verify its peers"},
		{"peregrine.clusterSecretFile= tls.server.mode=permissive authenticationEnabled=false authorizationEnabled=false", "the whole log"},
	} {
		if got := run("doctor -c " + dir + "/n0/broker.conf " + c[0]); !strings.Contains(got, c[1]) {
			t.Errorf("doctor with %q lacks %q:\n%s", c[0], c[1], got)
		}
	}
}

func TestSecurityMerge(t *testing.T) {
	dir := t.TempDir()
	expectOutput(t, "init", run("security init "+dir), "n0/broker.conf")
	present, merged := filepath.Join(dir, "broker.conf"), filepath.Join(dir, "n0", "broker.conf")
	// The file has a byte order mark, the line ends of Windows, and no final line end.
	own := "\ufeff# ours\r\nbrokerName=kept\r\nstorePathRootDir=" + dir + "/kept\r\nauthenticationEnabled = false\r\n" +
		"peregrine.clusterSecret=" + strings.Repeat("0123456789abcdef", 4) + "\r\nfileReservedTime=7"
	if err := os.WriteFile(present, []byte(own), 0o644); err != nil {
		t.Fatal(err)
	}
	expectOutput(t, "swapped", run("security merge "+merged+" "+present), "failed: name the present file first")
	for range 2 {
		if got := run("security merge " + present + " " + merged); got != "" {
			t.Fatal(got)
		}
		expectOutput(t, "doctor", run("doctor -c "+merged), "clients need TLS and a user, and nodes prove who they are")
	}
	text, _ := os.ReadFile(merged)
	for part, count := range map[string]int{"# ours\r\n": 1, "brokerName=kept": 1, "brokerName": 1, "fileReservedTime=7\r\n": 1,
		"authenticationEnabled": 1, "0123456789abcdef": 0} {
		if strings.Count(string(text), part) != count {
			t.Errorf("the merged file should have %q %d times:\n%s", part, count, text)
		}
	}
	if info, err := os.Stat(merged); err != nil || info.Mode() != 0o600 {
		t.Errorf("the merged file has a password, but is %v, %v", info, err)
	}
	if after, _ := os.ReadFile(present); string(after) != own {
		t.Errorf("the present file has changed:\n%s", after)
	}
}

func TestSecurityMergeDropsNoKeyOfATLSFile(t *testing.T) {
	dir := t.TempDir()
	expectOutput(t, "init", run("security init "+dir), "n0/broker.conf")
	present, tlsFile := filepath.Join(dir, "broker.conf"), filepath.Join(dir, "tls.properties")
	merged := filepath.Join(dir, "n0", "broker.conf")
	const replacedKeys = "tls.server.certPath=old.pem\ntls.server.keyPath=old.key\n"
	const keptKey = "tls.server.need.client.auth=require\n"
	own := "tls.config.file=" + tlsFile + "\n# peregrine.clusterSecret is not set\n"
	writeFiles(t, map[string]string{present: own, tlsFile: replacedKeys + keptKey})
	expectOutput(t, "a key in the TLS file", run("security merge "+present+" "+merged),
		"failed: tls.properties sets tls.server.need.client.auth, but the merged file will not read that file")

	writeFiles(t, map[string]string{present: own + "listenPort=none\n"})
	expectOutput(t, "an invalid present file", run("security merge "+present+" "+merged), "failed: listenPort=none")

	writeFiles(t, map[string]string{present: own + keptKey, tlsFile: replacedKeys})
	testutil.Equal(t, "the output of the merge", run("security merge "+present+" "+merged), "")
	text, err := os.ReadFile(merged)
	testutil.Must(t, err)
	testutil.Contains(t, "the merged file", string(text), keptKey, "n0/server.pem")
	testutil.Equal(t, "the lines with an inline secret", strings.Count(string(text), "peregrine.clusterSecret="), 0)
}

// initAndMerge returns a directory of "security init" for the host a, whose node has taken over the
// given broker.conf.
func initAndMerge(t *testing.T, conf string) (dir string) {
	t.Helper()
	dir = t.TempDir()
	expectOutput(t, "init", run("security init --hosts a "+dir), "n0/broker.conf")
	writeFiles(t, map[string]string{dir + "/broker.conf": conf})
	testutil.Equal(t, "the output of the merge", run("security merge "+dir+"/broker.conf "+dir+"/n0/broker.conf"), "")
	return dir
}

func TestSecurityAddGrowsAMergedBrokerOnItsDefaultPorts(t *testing.T) {
	dir := initAndMerge(t, "brokerName=broker-a\nbrokerIP1=a\n")
	expectOutput(t, "add", run("security add --hosts a,b,c "+dir), "peregrine cluster grow")
	text, err := os.ReadFile(dir + "/n1/broker.conf")
	testutil.Must(t, err)
	testutil.Contains(t, "the file of a new node", string(text), "namesrvAddr=a:9876;", "n0-a:9878;n1-b:9878;n2-c:9878")
}

func TestSecurityAddListsOnlyTheNameServersThatAMergedBrokerUses(t *testing.T) {
	for own, want := range map[string]string{
		"":                             "a:9876",
		"namesrvAddr=127.0.0.1:9876":   "a:9876",
		"namesrvAddr=localhost:9876":   "a:9876",
		"namesrvAddr=[::1]:9876":       "a:9876",
		"namesrvAddr=127.0.1.1:9876":   "a:9876",
		"namesrvAddr=a:9876;ns:9876":   "a:9876;ns:9876",
		"namesrvAddr=ns:9876;ns2:9876": "ns:9876;ns2:9876",
		"namesrvAddr=ns:9876\nperegrine.namesrvListen=9876": "a:9876;ns:9876",
		"namesrvAddr=0.0.0.0:9876\nbindAddress=auto":        "a:9876",
		"namesrvAddr=10.0.0.1:9876\nbindAddress=10.0.0.1":   "a:9876",
	} {
		dir := initAndMerge(t, "brokerName=broker-a\nbrokerIP1=a\n"+own)
		expectOutput(t, "add", run("security add --hosts b --broker-name broker-b "+dir), "peregrine cluster add")
		text, err := os.ReadFile(dir + "/n1/broker.conf")
		testutil.Must(t, err)
		testutil.Contains(t, "the new node's file with "+own, string(text), "\nnamesrvAddr="+want+"\n")
	}
}

func TestSecurityAddLetsAGrownBrokerReachItsOwnNameServer(t *testing.T) {
	packaged, err := os.ReadFile("../deploy/package/broker.conf")
	testutil.Must(t, err)
	for own, want := range map[string]string{
		string(packaged):                        "127.0.0.1",
		"bindAddress=0.0.0.0":                   "127.0.0.1",
		"bindAddress=10.0.0.1":                  "10.0.0.1",
		"peregrine.namesrvListen=10.0.0.1:9876": "10.0.0.1",
		"bindAddress=10.0.0.1\nperegrine.namesrvListen=0.0.0.0:9876": "127.0.0.1",
	} {
		dir := initAndMerge(t, "brokerName=broker-a\nbrokerIP1=a\n"+own)
		expectOutput(t, "add with "+own, run("security add --hosts a,b,c "+dir), "peregrine cluster grow")
		text, err := os.ReadFile(dir + "/n0/replica.conf")
		testutil.Must(t, err)
		testutil.Contains(t, "replica.conf with "+own, string(text), "\nnamesrvAddr="+want+":9876;b:9876;c:9876\n")
	}
}

func TestSecurityAddRefusesAddressesThatNewNodesCannotReach(t *testing.T) {
	const grow, furtherName = "a,b,c", "b --broker-name broker-b"
	const listens = "failed: new nodes cannot reach a name server that listens on "
	const elsewhere = "failed: nodes on other machines cannot reach "
	for _, c := range []struct{ own, hosts, want string }{
		{"bindAddress=127.0.0.1", grow, listens + "127.0.0.1"},
		{"peregrine.namesrvListen=127.0.0.1:9876", furtherName, listens + "127.0.0.1"},
		{"namesrvAddr=127.0.0.1:23876", grow, elsewhere + "127.0.0.1:23876"},
		{"namesrvAddr=0.0.0.0:23876", furtherName, elsewhere + "0.0.0.0:23876"},
		{"namesrvAddr=ns:9876;LOCALHOST:9876\nperegrine.namesrvListen=off", furtherName, elsewhere + "LOCALHOST:9876"},
		{"enableControllerMode=true\ncontrollerAddr=x:9878;127.0.0.1:9878", furtherName, elsewhere + "127.0.0.1:9878"},
		{"brokerIP1=127.0.0.1", "127.0.0.1,b,c", elsewhere + "127.0.0.1:10911"},
		// In the next cases, each node can reach what it dials.
		{"namesrvAddr=127.0.0.1:23876", "a,a,a", "peregrine cluster grow"},
		{"brokerIP1=127.0.0.1\nbindAddress=127.0.0.1", "127.0.0.1,127.0.0.2,127.0.0.3", "peregrine cluster grow"},
		{"bindAddress=127.0.0.1\nnamesrvAddr=ns:9876\nperegrine.namesrvListen=off", furtherName, "peregrine cluster add"},
	} {
		dir := initAndMerge(t, "brokerName=broker-a\nbrokerIP1=a\n"+c.own)
		expectOutput(t, "add with "+c.own, run("security add "+dir+" --hosts "+c.hosts), c.want)
	}
}

func TestSecurityAddNamesWhatAMergedFileLacksForGrowth(t *testing.T) {
	for own, want := range map[string]string{
		"brokerIP1=a":         "lacks brokerName, brokerIP1",
		"brokerName=broker-a": "lacks brokerName, brokerIP1",
		"brokerName=broker-a\nbrokerIP1=a\nnamesrvAddr=ns:9876\nperegrine.namesrvListen=off": "remove peregrine.namesrvListen=off from n0",
	} {
		dir := initAndMerge(t, own)
		expectOutput(t, "add with "+own, run("security add --hosts a,b,c "+dir), "failed: "+want)
	}
}

func TestSecurityAddGivesABrokerNoSecondSetOfControllers(t *testing.T) {
	for _, own := range []string{
		"controllerAddr=c:9878",
		"controllerAddr=c:9878\ntotalReplicas=1",
		"enableControllerInNamesrv=true\ncontrollerDLegerGroup=g\ncontrollerDLegerPeers=n0-a:9878\ncontrollerDLegerSelfId=n0",
	} {
		dir := initAndMerge(t, "brokerName=broker-a\nbrokerIP1=a\nenableControllerMode=true\n"+own)
		expectOutput(t, "growth with "+own, run("security add --hosts a,b,c "+dir), "failed: broker-a already has a controller")
		written, err := filepath.Glob(dir + "/n?/*.conf")
		testutil.Must(t, err)
		testutil.Equal(t, "the files after the rejection", strings.Join(written, " "), dir+"/n0/broker.conf")
		expectOutput(t, "a further name with "+own, run("security add --hosts d --broker-name broker-b "+dir), "peregrine cluster add")
	}
}

func TestSecurityAddWritesAMissingReplicaAgain(t *testing.T) {
	dir := t.TempDir()
	expectOutput(t, "init", run("security init --hosts a,b,c "+dir), "n2/broker.conf")
	testutil.Must(t, os.RemoveAll(dir+"/n2"))
	expectOutput(t, "add", run("security add --hosts a,b,c "+dir), "n2'   # to c")
}

func TestSecurityInitKeepsALocalNodeOnLoopback(t *testing.T) {
	for _, host := range []string{"localhost", "LOCALHOST", "127.0.0.1"} {
		dir := t.TempDir()
		expectOutput(t, "init for "+host, run("security init --hosts "+host+" "+dir), "n0/broker.conf")
		text, err := os.ReadFile(dir + "/n0/broker.conf")
		testutil.Must(t, err)
		testutil.Contains(t, "the file for "+host, string(text), "\nbindAddress=127.0.0.1\n")
	}
}

func TestSecurityRenew(t *testing.T) {
	dir, other := t.TempDir(), t.TempDir()
	expectOutput(t, "an empty directory", run("security renew "+dir), "failed: reading the certificate authority")
	run("security init --hosts a,b,c --names balancer --days 2 " + dir)
	expectOutput(t, "too long", run("security renew --days 3650 "+dir), "failed: the certificate authority expires")
	expectOutput(t, "a renewal", run("security renew "+dir), "n2/server.pem is valid until")

	pair, err := tls.LoadX509KeyPair(dir+"/n1/server.pem", dir+"/n1/server.key")
	if err != nil {
		t.Fatal(err)
	}
	roots := x509.NewCertPool()
	authority, _ := os.ReadFile(dir + "/ca.pem")
	roots.AppendCertsFromPEM(authority)
	for _, name := range []string{"b", "balancer", "127.0.0.1"} {
		_, err := pair.Leaf.Verify(x509.VerifyOptions{Roots: roots, DNSName: name, CurrentTime: time.Now().AddDate(2, 0, 0)})
		if err != nil {
			t.Error(err)
		}
	}

	run("security init " + other)
	if err := os.Rename(other+"/ca.pem", dir+"/n1/server.pem"); err != nil {
		t.Fatal(err)
	}
	expectOutput(t, "a planted authority", run("security renew "+dir), "failed: is not a certificate from this ca.pem")
}

func TestSecurityAdd(t *testing.T) {
	dir := t.TempDir()
	expectOutput(t, "an empty directory", run("security add --hosts a "+dir), "failed: reading the certificate authority")
	writeFiles(t, map[string]string{dir + "/broker.conf": "# from the package"})
	expectOutput(t, "beside another file", run("security init --hosts a "+dir), "n0/broker.conf")
	read := func(name string) string {
		text, err := os.ReadFile(filepath.Join(dir, name))
		if err != nil {
			t.Fatal(err)
		}
		return string(text)
	}
	lone := read("n0/broker.conf") + "fileReservedTime=720\nstorePathCommitLog=/log\nnamesrvAddr=127.0.0.1:9876;apache:9876\n"
	if err := os.WriteFile(dir+"/n0/broker.conf", []byte(lone), 0o600); err != nil {
		t.Fatal(err)
	}
	for _, c := range [][2]string{
		{"--hosts a,b,c --days 0", "failed: --days"},
		{"--hosts b,c,d", "failed: has a replica at a:10911"},
		{"--hosts b,c,d --broker-name second", "failed: grow broker-a first"},
		{"--hosts a:10912 --broker-name second", "failed: another node uses ports"},
		{"--hosts a,b,c", "peregrine cluster grow"},
		{"--hosts a,b,c", "n2/broker.conf"},
		{"--hosts a,d,d --broker-name second", "peregrine cluster add 'second'"},
		{"--hosts a,d,d --broker-name second", "n5"},
	} {
		expectOutput(t, c[0], run("security add "+dir+" "+c[0]), c[1])
	}
	for name, parts := range map[string][]string{
		"admin.env":         {"a:9876;b:9876;c:9876"},
		"n0/replica.conf":   {"storePathCommitLog=/log", "n0-a:9878;n1-b:9878;n2-c:9878", "=127.0.0.1:9876;b:9876;c:9876;apache:9876\n"},
		"n1/broker.conf":    {"=a:9876;127.0.0.1:9876;c:9876;apache:9876\n"},
		"n4/broker.conf":    {"=a:9876;b:9876;c:9876;apache:9876\n"},
		"n2/broker.conf":    {"fileReservedTime=720", "controllerDLegerSelfId=n2", strings.TrimSpace(read("admin-password"))},
		"n3/broker.conf":    {"brokerName=second", "listenPort=10921", "controllerAddr=a:9878;b:9878;c:9878", "n3/server.key"},
		"n5/cluster-secret": {read("n0/cluster-secret")},
	} {
		for _, part := range parts {
			expectOutput(t, name, read(name), part)
		}
	}
	if read("n0/broker.conf") != lone || strings.Contains(read("n3/broker.conf"), "storePathCommitLog") {
		t.Error("the lone broker's file has changed, or another node shares its log")
	}
	expectOutput(t, "a renewal", run("security renew "+dir), "n5/server.pem is valid until")
}
