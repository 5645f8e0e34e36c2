package config

import (
	"errors"
	"fmt"
	"io/fs"
	"regexp"
	"strings"
)

// OperatorFile is where apache/rocketmq-operator mounts the settings that all its brokers share.
// Only tests change it.
var OperatorFile = "/root/rocketmq/broker/conf/broker-common.conf"

// The keys that say who a server is, or where its peers and its data are. The start scripts of
// other images take them from variables. Ignoring one would start a server that only looks healthy.
var (
	controllerVariableKeys = []string{"enableControllerInNamesrv", "controllerDLegerGroup", "controllerDLegerPeers",
		"controllerDLegerSelfId", "controllerStorePath"}
	brokerVariableKeys = append([]string{"brokerName", "brokerClusterName", "brokerId", "brokerRole", "brokerIP1", "brokerIP2",
		"namesrvAddr", "haMasterAddress", "enableControllerMode", "controllerAddr", "enableDLegerCommitLog", "dLegerGroup", "dLegerPeers",
		"dLegerSelfId", "storePathRootDir", "storePathCommitLog", "flushDiskType"}, controllerVariableKeys...)
)

// otherVariables are usual names that do not follow from the key.
var otherVariables = map[string][]string{
	"brokerClusterName": {"ROCKETMQ_CLUSTER_NAME", "RMQ_CLUSTER_NAME"},
	"brokerIP1":         {"BROKER_IP"},
}

var wordStart = regexp.MustCompile(`([a-z])([A-Z])`)

// variablesOf returns the variables that may set a key in the image, such as brokerName,
// BROKER_NAME and ROCKETMQ_BROKER_NAME.
func variablesOf(key string) []string {
	upper := strings.ToUpper(wordStart.ReplaceAllString(key, "${1}_$2"))
	upper = strings.Replace(upper, "D_LEGER", "DLEGER", 1)
	names := append([]string{key, "ROCKETMQ_" + upper, "RMQ_" + upper}, otherVariables[key]...)
	if upper == namesrvEnv {
		// Leave out NAMESRV_ADDR. Apache RocketMQ reads that variable too, and lets the file
		// override it, so it must not get the higher rank of the image's variables.
		return names
	}
	return append(names, upper)
}

// ImageVariable returns the value that the environment gives a key in the image, or "".
func ImageVariable(key string, env func(string) string) string {
	for _, name := range variablesOf(key) {
		if value := trim(env(name)); value != "" {
			return value
		}
	}
	return ""
}

// configFile returns the broker.conf to read, or "". Without -c, that may be the operator's.
func (l *loader) configFile(given string, readFile func(string) ([]byte, error)) string {
	if given != "" || !l.inImage || l.isProxy || readFile == nil {
		return given
	}
	if _, err := readFile(OperatorFile); errors.Is(err, fs.ErrNotExist) {
		return ""
	}
	return OperatorFile
}

// readBrokerVariables applies the environment of a broker in the image. Call it after the files.
func (l *loader) readBrokerVariables(env func(string) string) {
	if !l.inImage {
		return
	}
	if l.isProxy {
		l.readVariables([]string{"namesrvAddr"}, env)
		return
	}
	l.readVariables(brokerVariableKeys, env)
	if l.report.File == OperatorFile {
		// Let NAMESRV_ADDR and POD_IP count as settings only under the operator. Helm charts give
		// these variables to their pods for other purposes.
		l.addVariable("namesrvAddr", trim(env(namesrvEnv)), namesrvEnv)
		if l.settings["brokerIP1"].Origin.Rank < FromEnv {
			l.addVariable("brokerIP1", trim(env("POD_IP")), "POD_IP")
		}
	}
	// A master's id is always 0, so any other one asks for a slave, unless the role is elected.
	id := l.settings["brokerId"]
	isElected := switchValue(l.settings["enableControllerMode"].Value) == "true" ||
		switchValue(l.settings["enableDLegerCommitLog"].Value) == "true"
	if id.Origin.Rank == FromEnv && id.Value != "0" && !isElected {
		l.addVariable("brokerRole", Slave, id.Origin.Name)
	}
}

// readControllerVariables is readBrokerVariables for a process without a broker.
func (l *loader) readControllerVariables(env func(string) string) {
	if env(LayoutEnv) != LayoutImage {
		return
	}
	l.readVariables(controllerVariableKeys, env)
	// The operator derives the ids in controllerDLegerPeers from the names of its pods, without the
	// dashes that would end an id.
	if l.isSet("controllerDLegerPeers") && !l.isSet("controllerDLegerSelfId") {
		l.addVariable("controllerDLegerSelfId", strings.ReplaceAll(env("MY_POD_NAME"), "-", ""), "MY_POD_NAME")
	}
}

func (l *loader) readVariables(keys []string, env func(string) string) {
	for _, key := range keys {
		for _, name := range variablesOf(key) {
			l.addVariable(key, trim(env(name)), name)
		}
	}
}

// addVariable fails if a file or another variable contradicts the value. A start script may have
// derived that one from this, and to guess could give two brokers one name.
func (l *loader) addVariable(key, value, variable string) {
	s := Setting{Key: key, Value: value, Origin: Origin{FromEnv, variable, 0}}
	before, isSet := l.settings[key]
	isFromOwnVariable := before.Origin.Rank == FromEnv && strings.HasPrefix(before.Origin.Name, envPrefix)
	// The operator's file is the same for all brokers, and the variables tell them apart.
	givesWay := before.Origin.Rank < FromFile || before.Origin.Name == OperatorFile
	switch {
	case value == "", before.Origin.Rank > FromEnv, isFromOwnVariable:
	case !isSet || givesWay:
		l.add(s)
	case before.Value != value:
		l.fail(s, fmt.Sprintf("contradicts %s; remove one of them, or decide with the argument %s=VALUE", before, key))
	}
}
