package config

import (
	"fmt"
	"strings"
)

// ReadSettings returns the keys of a properties file, if path is not empty, overridden by key=value
// arguments. It serves the standalone name server, whose keys are not those of a Config.
func ReadSettings(path string, args []string, readFile func(string) ([]byte, error)) (map[string]string, error) {
	values := map[string]string{}
	if path != "" {
		data, _, err := ReadConfFile(path, readFile)
		if err == nil {
			values, err = ParseChange(data)
		}
		if err != nil {
			return nil, fmt.Errorf("configuration file %s: %w", path, err)
		}
	}
	for _, arg := range args {
		key, value, ok := strings.Cut(arg, "=")
		if !ok {
			return nil, fmt.Errorf("argument %q: expected key=value, for example listenPort=9876", arg)
		}
		values[trim(key)] = trim(value)
	}
	return values, nil
}
