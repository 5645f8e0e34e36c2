package config

import (
	"fmt"
	"io/fs"
	"strings"
	"testing"

	"peregrine/internal/testutil"
)

// filesOf returns a readFile for Load that has only these files.
func filesOf(files map[string]string) func(string) ([]byte, error) {
	return func(path string) ([]byte, error) {
		if text, exists := files[path]; exists {
			return []byte(text), nil
		}
		return nil, fs.ErrNotExist
	}
}

// roles load a broker.conf as a broker, a proxy, and a name server or controller.
var roles = map[string]func(text string) (*Config, Report, error){
	"broker": func(text string) (*Config, Report, error) { return load(text) },
	"proxy": func(text string) (*Config, Report, error) {
		return Cmdline.LoadProxy([]string{"-c", "broker.conf", "-n", "a:9876"}, noEnv, filesOf(map[string]string{"broker.conf": text}))
	},
	"name server": func(text string) (*Config, Report, error) {
		c, own, report, err := LoadNamesrv("broker.conf", nil, filesOf(map[string]string{"broker.conf": text}))
		for key := range own { // the node logs these keys
			report.Notes = append(report.Notes, key)
		}
		return c, report, err
	},
}

func TestALineIsReadAsItWasMeant(t *testing.T) {
	for line, want := range map[string]string{
		"fileReservedTime=720 # 30 days":         "fileReservedTime=720",
		"fileReservedTime=720#30天":               "fileReservedTime=720",
		"fileReservedTime=720; // 30 days":       "fileReservedTime=720",
		"FileReservedTime=720":                   "fileReservedTime=720",
		`fileReservedTime = "720",`:              "fileReservedTime=720",
		"flushdisktype=ASYNC_FLUSH":              "flushDiskType=ASYNC_FLUSH",
		"flushDiskType=\u00a0ASYNC_FLUSH":        "flushDiskType=ASYNC_FLUSH",
		"flushDiskType: 'async_flush'\u3000# x":  "flushDiskType=ASYNC_FLUSH",
		"aclEnable=yes":                          "aclEnable=true",
		"aclEnable=true;":                        "aclEnable=true",
		"timerWheelEnable=true # as before":      "timerWheelEnable=true",
		"autoCreateTopicEnable=ON":               "autoCreateTopicEnable=true",
		"autoCreateTopicEnable=0":                "autoCreateTopicEnable=false",
		"cleanFileForciblyEnable=no # never":     "cleanFileForciblyEnable=false",
		`brokerIP1="10.0.0.1" # the first`:       "brokerIP1=10.0.0.1",
		"brokerIp1=10.0.0.1\u00a0":               "brokerIP1=10.0.0.1",
		"namesrvAddr=a:9876;b:9876 // both":      "namesrvAddr=a:9876;b:9876",
		"TlsServerMode=Enforcing":                "tls.server.mode=enforcing",
		"peregrine.http=off # no console, ever.": "peregrine.http=off",
	} {
		c, report, err := load("\n" + line + "\n")
		if err != nil {
			t.Errorf("%s: %v", line, err)
			continue
		}
		key, value, _ := strings.Cut(want, "=")
		equal(t, line, keyNamed(t, key).Get(c), value)
		testutil.Contains(t, line, lines(report.Lines()), "broker.conf:2: read as ")
	}
}

func TestEveryRoleReadsAProtectionOrStops(t *testing.T) {
	for role, load := range roles {
		for encoding, text := range testutil.WithByteOrderMarks("AuthenticationEnabled=yes # 认证\r\n") {
			if c, _, err := load(text); err != nil || !c.AuthenticationEnabled {
				t.Errorf("%s, %s: authentication is off: %v", role, encoding, err)
			}
		}
		for _, line := range []string{
			"aclEnable＝true", "aclEnable：true", "aclEnable\xa3\xbdtrue", "\u00a0aclEnable=true", "\u00a0 aclEnable=true",
			"\ufeffaclEnable=true", "aclEnable\u00a0= true", `"aclEnable": true`, "export aclEnable=true", "- aclEnable=true",
		} {
			_, _, err := load("# first\n" + line)
			testutil.Contains(t, role+": "+line, fmt.Sprint(err), "broker.conf:2: expected aclEnable=VALUE")
		}
	}
}

func TestAnAmbiguousGuaranteeStopsTheStart(t *testing.T) {
	for text, want := range map[string]string{
		"\nflushDiskTpye=SYNC_FLUSH":                   "broker.conf:2: flushDiskTpye=…: no such key; did you mean flushDiskType?",
		"\nfileReserveTime=720":                        "broker.conf:2: fileReserveTime=…: no such key; did you mean fileReservedTime?",
		"FileReservedTime=720\nfileReservedTime=72":    "broker.conf:2: line 1 gives fileReservedTime another value",
		"a=1\nb\x00=\x002\x00\n\x00":                   "broker.conf:2: the line has a zero byte",
		"\nstorePathRootDir=C:\\users\\rocketmq\\data": `broker.conf:2: invalid properties syntax: \u needs 4 hex digits`,
	} {
		_, _, err := load(text)
		testutil.Contains(t, text, fmt.Sprint(err), want)
	}
}

func TestACommentOfAnotherLanguageSetsNothing(t *testing.T) {
	c, _ := mustLoad(t, ";listenPort=1\n// listenPort=2\n\u00a0# listenPort=3\n[broker]\n")
	equal(t, "listenPort", c.ListenPort, 10911)
}

func TestPathsAndFileSizesStayAsApacheReadsThem(t *testing.T) {
	for line, want := range map[string]string{
		"storePathRootDir=/data # big disk":   "storePathRootDir=/data # big disk",
		`storePathCommitLog="/log"`:           `storePathCommitLog="/log"`,
		"StorePathCommitLog=/log":             "storePathCommitLog=",
		"storePathCommitLog＝/log":             "storePathCommitLog=",
		"\ufeffstorePathRootDir=/é":           "storePathRootDir=/Ã©",
		"mappedFileSizeCommitLog=1048576 # x": "mappedFileSizeCommitLog=1073741824",
		"MaxIndexNum=1000":                    "maxIndexNum=20000000",
		"compactionMappedFileSize=1M":         "compactionMappedFileSize=" + keyNamed(t, "compactionMappedFileSize").Default,
	} {
		c, report := mustLoad(t, line)
		key, value, _ := strings.Cut(want, "=")
		equal(t, line, keyNamed(t, key).Get(c), value)
		testutil.Contains(t, line, lines(report.Lines()), "broker.conf:1")
	}
}

func TestASecretIsNeitherCorrectedNorRepeated(t *testing.T) {
	c, _ := mustLoad(t, `tls.server.keyPassword="a" # b`)
	equal(t, "password", c.TLSServerKeyPassword, `"a" # b`)
	for role, load := range roles {
		for _, text := range []string{
			"peregrine.clusterSecret=\nhunter2", "tlsKeyPassword=abc\nhunter2==", "tlsKeyPassword=abc\nhunter2=x",
			"tlsKeyPassword=correct\nhunter2 battery", "initAuthenticationUser={\"username\":\"a\",\"password\":\n\"hunter2\"}",
			"# the old secret was\nhunter2\nhunter2", "\nperegrine.clusterSecret＝hunter2", "\nTlsKeyPassword=hunter2",
		} {
			_, report, err := load(text)
			messages := fmt.Sprint(err, report.Lines(), report.Unknown)
			if strings.Contains(messages, "hunter2") || !strings.Contains(messages, "broker.conf:") {
				t.Errorf("%s: %q: %s", role, text, messages)
			}
		}
		_, _, err := load("peregrine.clusterSecret=\nhunter2")
		testutil.Contains(t, role, fmt.Sprint(err), "broker.conf:2: expected KEY=VALUE")
		_, _, err = load("tlsKeyPassword=abc\naclEnabel=true")
		testutil.Contains(t, role, fmt.Sprint(err), "did you mean aclEnable?")
	}
}

func TestTheTLSFileFollowsTheSameRules(t *testing.T) {
	for encoding, text := range testutil.WithByteOrderMarks("tls.server.authclient=yes\r\ntls.server.keyPassword=a\r\nhunter2=b\r\n") {
		c, report, err := Load(nil, noEnv, filesOf(map[string]string{defaultTLSFile: text}))
		if err != nil || !c.TLSServerAuthClient || strings.Contains(lines(report.Lines()), "hunter2") {
			t.Errorf("%s: %v, %q", encoding, err, report.Lines())
		}
	}
}

func TestTheNameServersOwnKeysFollowTheSameRules(t *testing.T) {
	const text = "OrderMessageEnable=yes\nenableTopicList=true # x\nscanNotActiveBrokerInterval='100'\ntlsKeyPassword=a\nkvConfigPath=/a #b"
	_, own, _, err := LoadNamesrv("f", []string{"enableAllTopicList=on"}, filesOf(map[string]string{"f": text}))
	testutil.Equal(t, "error", err, nil)
	testutil.Equal(t, "settings", own, map[string]string{"orderMessageEnable": "true", "enableTopicList": "true",
		"scanNotActiveBrokerInterval": "100", "kvConfigPath": "/a #b", "enableAllTopicList": "true"})
	_, _, _, err = LoadNamesrv("f", nil, filesOf(map[string]string{"f": "enableTopicList=ture"}))
	testutil.Contains(t, "error", fmt.Sprint(err), "f:1: enableTopicList=ture: expected true or false")
}

func TestSurrogateEscapesAreJoined(t *testing.T) {
	c, _ := mustLoad(t, `regionId=\uD83D\ude00\\uD83D\\uDE00\\\ud840\udc00`)
	equal(t, "regionId", c.RegionId, `😀\uD83D\uDE00\𠀀`)
}

func TestAChangeIsSavedInOneEncodingAndOnTheLineThatCounts(t *testing.T) {
	for encoding, file := range testutil.WithByteOrderMarks("# 保留\r\nFileReservedTime=720 # 30 days\r\n") {
		value, isStated := liveOf(t).Configured("fileReservedTime", []byte(file))
		testutil.Equal(t, encoding+": the configured value", fmt.Sprintln(value, isStated), "720 true\n")
		text, _, err := ReadConfFile("f", filesOf(map[string]string{"f": file}))
		testutil.Equal(t, encoding+": error of reading", err, nil)
		edited, err := EditFile(text, []Change{{Key: "fileReservedTime", To: "48"}, {Key: "traceOn", To: "false"}})
		testutil.Equal(t, encoding+": error of editing", err, nil)
		testutil.Equal(t, encoding, string(edited), "# 保留\r\nfileReservedTime=48\r\ntraceOn=false\r\n")
	}
}
