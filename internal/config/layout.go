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
	"PEREGRINE_PROXY_CONFIG": "com.rocketmq.proxy.configPath",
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

// readJavaProperties adds the TLS settings, which Apache takes only as system properties, and
// reports the properties that have no effect. Files override them, as in TlsHelper.
func (l *loader) readJavaProperties(env func(string) string) {
	properties := JavaProperties(env)
	for _, name := range variableProperties {
		delete(properties, name) // Getenv applies them
	}
	for _, name := range slices.Sorted(maps.Keys(properties)) {
		s := properties[name]
		switch {
		case isTLSKey(name):
			l.add(s)
		case addressServerProperties[name] != "":
			s.Key = addressServerProperties[name]
			l.add(s)
		case name == "user.timezone":
			l.warn(s, "has no effect; set the variable TZ")
		default:
			// Hide the value in the warning, because it may be a secret.
			l.warn(s.withoutValue(), "has no effect; if it has a key, set that in the configuration file")
		}
	}
}
