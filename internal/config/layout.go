package config

import (
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
)

// LayoutEnv is the variable that says how peregrine was packaged. If it has a value, the process
// stands in for Apache RocketMQ's: the default store is ~/store, the JVM's system properties are
// read, and Apache's startup lines are printed. It changes only defaults.
const LayoutEnv = "PEREGRINE_LAYOUT"

// Values of LayoutEnv.
const (
	LayoutImage   = "image"   // set by deploy/Dockerfile
	LayoutArchive = "archive" // set by a launcher such as mqbroker outside the image
)

// InImage reports whether the process runs in the container image.
func InImage() bool { return os.Getenv(LayoutEnv) == LayoutImage }

// Volumes returns the mount points of the container except its root, or nil outside the image.
func Volumes() (points []string) {
	if !InImage() {
		return nil
	}
	table, _ := os.ReadFile("/proc/self/mounts")
	for line := range strings.Lines(string(table)) {
		fields := strings.Fields(line)
		if len(fields) < 2 || fields[1] == "/" {
			continue
		}
		point, err := strconv.Unquote(`"` + fields[1] + `"`) // the kernel writes a space as \040
		if err != nil {
			point = fields[1]
		}
		points = append(points, point)
	}
	return points
}

// usualStores are where set-ups for Apache's image mount their store.
var usualStores = []string{"/home/rocketmq/store", "/root/store", "/opt/store", "/store"}

// defaultStore returns ~/store, or the volume that was evidently meant for it. Many set-ups,
// Apache's own chart among them, mount it in the home of another user than the one they run as.
func defaultStore(env func(string) string) string {
	store := filepath.Join(env("HOME"), "store")
	if MovesHome(env) {
		return store
	}
	var meant []string
	for _, volume := range Volumes() {
		if strings.HasPrefix(store+"/commitlog/", volume+"/") {
			return store
		}
		if slices.Contains(usualStores, volume) {
			meant = append(meant, volume)
		}
	}
	if len(meant) == 1 {
		return meant[0]
	}
	return store
}

// MovesHome reports whether -Duser.home is set where Apache's scripts read it. They do not read
// JAVA_OPTS, so a set-up that has it there may well keep its store in the user's real home.
func MovesHome(env func(string) string) bool {
	home := JavaProperties(env)["user.home"]
	return home.Value != "" && home.Origin.Name != "JAVA_OPTS"
}

// javaVariables hold options for the JVM. A later one overrides an earlier one.
var javaVariables = []string{"JAVA_OPTS", "JAVA_TOOL_OPTIONS", "JAVA_OPT", "JAVA_OPT_EXT"}

// variableProperties maps variables to the system properties that override them in Apache.
var variableProperties = map[string]string{
	"HOME": "user.home", namesrvEnv: "rocketmq.namesrv.addr", "ROCKETMQ_HOME": "rocketmq.home.dir",
	"PEREGRINE_PROXY_CONFIG": "com.rocketmq.proxy.configPath", "RMQ_PROXY_HOME": "RMQ_PROXY_HOME", "ROCKETMQ_ZONE": "rocketmq.zone",
}

// JavaProperties returns the -DNAME=VALUE options in JAVA_OPT and its like, by name. It is empty
// unless LayoutEnv is set, because elsewhere those variables are meant for other programs.
func JavaProperties(env func(string) string) map[string]Setting {
	if env(LayoutEnv) == "" {
		return nil
	}
	properties := map[string]Setting{}
	for _, variable := range javaVariables {
		for option := range strings.FieldsSeq(env(variable)) {
			// Strip quotes. In a compose file, a list entry such as - JAVA_OPT="-Da=b" passes the
			// quotes on as part of the value.
			if property, ok := strings.CutPrefix(strings.Trim(option, `"'`), "-D"); ok {
				name, value, _ := strings.Cut(property, "=")
				properties[name] = Setting{Key: name, Value: strings.Trim(value, `"'`), Origin: Origin{FromNamesrvEnv, variable, 0}}
			}
		}
	}
	return properties
}

// overridingProperty returns the value of the system property that overrides a variable, or "".
func overridingProperty(variable string) string {
	name, ok := variableProperties[variable]
	if !ok {
		return ""
	}
	return JavaProperties(os.Getenv)[name].Value
}

// propertyDifferences are the system properties that someone may miss, and that cannot apply.
var propertyDifferences = []difference{
	{"com.rocketmq.remoting.frameMaxLength", "a frame has at most 16 MiB; maxMessageSize limits a message within that"},
	{"rocketmq.zone.mode", "a server uses the brokers of all zones; set this option in the clients, or give each zone its own namesrvAddr"},
	{"rocketmq.serialize.type", "a response has the format of its request, and no key changes that"},
	{"com.rocketmq.socks.proxy.config", "connections to other servers never use a SOCKS proxy, and no key changes that"},
	{"user.timezone", "deleteWhen and the log follow the time zone of the machine; set the variable TZ"},
}

// readJavaProperties adds the settings that Apache takes as system properties, and reports the
// properties that have no effect. It returns Config.LockTTL. Call it after the files, which
// override a property unless the property wins in Apache too.
func (l *loader) readJavaProperties(env func(string) string) (lockTTL int64) {
	properties := JavaProperties(env)
	for _, name := range variableProperties {
		delete(properties, name) // Getenv applies them
	}
	for _, name := range slices.Sorted(maps.Keys(properties)) {
		s := properties[name]
		key, _ := strings.CutPrefix(name, "rocketmq.broker.")
		isRatio := key != name && (key == "diskSpaceWarningLevelRatio" || key == "diskSpaceCleanForciblyRatio")
		switch number, _ := strconv.ParseFloat(s.Value, 64); {
		case isTLSKey(name):
			l.add(s)
		case addressServerProperties[name] != "":
			l.add(Setting{Key: addressServerProperties[name], Value: s.Value, Origin: s.Origin})
		case name == "rocketmq.acl.plain.file":
			l.add(Setting{Key: "peregrine.aclFile", Value: filepath.Join(env("ROCKETMQ_HOME"), s.Value), Origin: s.Origin})
		case isRatio && number > 0:
			// The key is in per cent. As in Apache, the property wins over the file.
			l.add(Setting{Key: key, Value: strconv.FormatFloat(number*100, 'f', 0, 64), Origin: Origin{FromEnv, s.Origin.Name, 0}})
		case key == "rebalance.lockMaxLiveTime" && number >= 1:
			lockTTL = int64(min(number, 1<<53))
		case isRatio, key == "rebalance.lockMaxLiveTime":
			l.fail(s, "expected a number above 0")
		case key == "multiPathSplitter" && s.Value != "":
			for _, list := range []string{"storePathCommitLog", "readOnlyCommitLogStorePaths", "storePathDLedgerCommitLog"} {
				if dirs, isSet := l.settings[list]; isSet {
					l.settings[list] = Setting{Key: list, Value: strings.ReplaceAll(dirs.Value, s.Value, ","), Origin: dirs.Origin}
				}
			}
		case !l.warnOfDifference(propertyDifferences, s):
			// Hide the value in the warning, because it may be a secret.
			l.warn(s.withoutValue(), "has no effect without a JVM, Netty or Logback; docs/reference/image.md has the closest keys")
		}
	}
	return lockTTL
}
