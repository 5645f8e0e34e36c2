package config

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"peregrine/internal/textfile"
)

// FileKind is a kind of configuration file that a set-up may provide and forget to name.
type FileKind struct {
	names  *regexp.Regexp // of such a file
	keys   []string       // any of them shows the kind, whatever the name
	remedy string
}

// The kinds of files.
var (
	BrokerFile = FileKind{regexp.MustCompile(`^broker.*\.(conf|properties)$`),
		[]string{"brokerName", "brokerClusterName", "brokerId", "brokerRole", "brokerIP1", "flushDiskType", "storePathRootDir"},
		"pass -c %[1]s or set PEREGRINE_CONFIG=%[1]s"}
	NamesrvFile    = FileKind{regexp.MustCompile(`^name(srv|server).*\.(conf|properties)$`), []string{"kvConfigPath"}, "pass -c %s"}
	ControllerFile = FileKind{regexp.MustCompile(`^controller.*\.(conf|properties)$`), []string{"controllerDLegerPeers"}, "pass -c %s"}
	ProxyFile      = FileKind{regexp.MustCompile(`^(rmq-)?proxy.*\.json$`), nil, "pass -pc %s"}
)

// providedBytesMax is far more than any configuration file has.
const providedBytesMax = 1 << 20

// Provided returns the files that a container has been given: those that are mounted or that a
// variable names, and those at the top of such a directory. It returns nil outside the image.
func Provided() (files []string) {
	if !InImage() {
		return nil
	}
	paths := Volumes()
	for _, variable := range os.Environ() {
		name, value, _ := strings.Cut(variable, "=")
		if filepath.IsAbs(value) && !slices.Contains([]string{"HOME", "PWD", "OLDPWD", "ROCKETMQ_HOME"}, name) {
			paths = append(paths, value)
		}
	}
	for _, path := range paths {
		if top, _, _ := strings.Cut(path[1:], "/"); top == "proc" || top == "sys" || top == "dev" {
			continue
		}
		files = append(files, path)
		entries, _ := os.ReadDir(path)
		for _, entry := range entries {
			if slices.Contains([]string{".conf", ".properties", ".json"}, filepath.Ext(entry.Name())) {
				files = append(files, filepath.Join(path, entry.Name()))
			}
		}
	}
	return files
}

// CheckUnread fails if one of the provided files is of this kind, although the server reads none
// but the image's own. read is the file that it reads, or "".
func (k FileKind) CheckUnread(read string, provided []string) error {
	used := readProvided(read)
	isImageDefault := bytes.HasPrefix(used, []byte(`# Read by "mqbroker`)) || string(used) == "{}\n"
	if read != "" && !isImageDefault {
		// The user's own file has been read. The other provided files may be templates of that
		// file, or the files of other pods, so it is no mistake that they are unread.
		return nil
	}
	for _, path := range provided {
		// A provided file counts as read if the file in use contains its text. A start script may
		// have appended it to the image's default file.
		if data := readProvided(path); !bytes.Contains(used, data) && k.matches(path, data) {
			return fmt.Errorf("%s is mounted or named by a variable, but would not be read, so its settings would not apply; "+
				"%s, or take it away",
				path, fmt.Sprintf(k.remedy, path))
		}
	}
	return nil
}

// readProvided returns nil for a pipe, which would block, and for what is too large or missing.
func readProvided(path string) []byte {
	info, err := os.Stat(path)
	if err != nil || !info.Mode().IsRegular() || info.Size() > providedBytesMax {
		return nil
	}
	data, err := textfile.Read(path)
	if err != nil {
		// Return placeholder content for an unreadable file, so that the file can still be
		// recognized by its name.
		return []byte("\x00")
	}
	return data
}

func (k FileKind) matches(path string, data []byte) bool {
	// A name server saves its settings beside its table, and reads them without being told.
	_, err := os.Stat(filepath.Join(filepath.Dir(path), "kvConfig.json"))
	isInStateDir := err == nil || filepath.Base(filepath.Dir(path)) == "namesrv"
	if isInStateDir && filepath.Base(path) == "namesrv.properties" {
		return false
	}
	if k.names.MatchString(filepath.Base(path)) {
		return true
	}
	entries, _, _ := readProperties(data)
	has := func(keys []string) bool {
		return slices.ContainsFunc(entries, func(e entry) bool { return slices.Contains(keys, e.key) })
	}
	// A broker's file may have the keys of the name server and the controller that it embeds.
	isForBroker := has(BrokerFile.keys) && k.names != BrokerFile.names
	return has(k.keys) && !isForBroker
}
