package config

import (
	"os"
	"slices"
	"strings"
	"testing"
)

// Each key takes effect, is a described difference or is internal to Apache, and only one of these.
func TestEveryKeyOfApacheIsClassified(t *testing.T) {
	data, err := os.ReadFile("testdata/apache-keys.txt")
	if err != nil {
		t.Fatal(err)
	}
	fields := newLoader().fields
	check := func(file, name, key string, applies bool, ignored []knownKey) {
		classes := len(slices.DeleteFunc(ignored, func(k knownKey) bool { return k.name != name }))
		if canonical, _ := canonicalName(key); applies && fields[canonical] {
			classes++
		}
		if classes != 1 {
			t.Errorf("%s of %s is in %d classes", name, file, classes)
		}
	}
	for line := range strings.Lines(string(data)) {
		class, names, _ := strings.Cut(line, " ")
		for name := range strings.FieldsSeq(names) {
			if class != "ProxyConfig" {
				check("broker.conf", name, name, true, knownKeys())
			}
			if key, applies := proxyKey(name); class == "ProxyConfig" || class == "AuthConfig" {
				check("rmq-proxy.json", name, key, applies, ignoredKeys(proxyGroups, proxyDifferences))
			}
		}
	}
}

func TestTheStartSaysWhatDiffers(t *testing.T) {
	files := map[string]string{
		"conf": "timerStopDequeue=true\nreadUnCommitted=false\nreplicasPerDiskPartition=2\n",
		"json": `{"useDelayLevel":true,"enableMessageBodyEmptyCheck":true,"grpcThreadPoolNums":4,"nonsense":1,"maxMessageSize":2048,` +
			`"grpcClientConsumerMinLongPollingTimeoutMillis":1000,"metricCollectorMode":"proxy"}`,
	}
	c, report, err := Cmdline.Load(strings.Fields("-c conf -pc json"), noEnv,
		func(path string) ([]byte, error) { return []byte(files[path]), nil })
	if err != nil {
		t.Fatal(err)
	}
	keysOf := func(remarks []Remark) string {
		var keys []string
		for _, r := range remarks {
			keys = append(keys, r.Key)
		}
		slices.Sort(keys)
		return strings.Join(keys, " ")
	}
	equal(t, "warnings", keysOf(report.Warnings), "metricCollectorMode replicasPerDiskPartition timerStopDequeue useDelayLevel")
	equal(t, "without effect", keysOf(report.NotApplicable), "enableMessageBodyEmptyCheck grpcThreadPoolNums readUnCommitted")
	equal(t, "unknown", keysOf(report.Unknown), "nonsense")
	equal(t, "polling", c.GrpcClientConsumerMinLongPollingTimeoutMillis, 1000)
	equal(t, "gRPC body", c.GRPCBodyBytesMax(), 2048)
	equal(t, "Remoting body", c.MaxMessageSize, 4<<20)
}

// A class of the user's own may deny what the broker's policies allow.
func TestTheProxyFileCannotNameAnAccessClassThatIsIgnored(t *testing.T) {
	const keys = "authenticationMetadataProvider authenticationStrategy authorizationMetadataProvider authorizationStrategy"
	for key := range strings.FieldsSeq(keys) {
		file := `{"authenticationEnabled":true,"` + key + `":"com.example.Own"}`
		_, _, err := Cmdline.Load([]string{"-pc", "json"}, noEnv, func(string) ([]byte, error) { return []byte(file), nil })
		if err == nil || !strings.Contains(err.Error(), key) {
			t.Errorf("%s: %v", key, err)
		}
	}
}
