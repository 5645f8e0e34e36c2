package client

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strconv"
	"strings"

	"peregrine/internal/textfile"
	"peregrine/internal/tlsconfig"
)

// secretKeyVariable has no flag, because other users can read a process's arguments.
const secretKeyVariable = "PEREGRINE_SECRET_KEY"

// FlagSet is implemented by the sets of packages flag and pflag.
type FlagSet interface {
	StringVar(p *string, name, value, usage string)
	BoolVar(p *bool, name string, value bool, usage string)
}

// Flags are the flags with which every command that connects to a server chooses its credentials
// and TLS. Each defaults to the environment variable PEREGRINE_<NAME>, with dashes as underscores.
type Flags struct {
	accessKey, secretKeyFile, serverName string
	files                                tlsconfig.Files
	tls, insecure                        bool
	err                                  error // about the environment
}

// Variable returns the environment variable of one of the Flags.
func Variable(flag string) string {
	return "PEREGRINE_" + strings.ToUpper(strings.ReplaceAll(flag, "-", "_"))
}

// Add defines the flags in set.
func (f *Flags) Add(set FlagSet) {
	text := func(p *string, name, usage string) { set.StringVar(p, name, os.Getenv(Variable(name)), usage) }
	boolean := func(p *bool, name, usage string) {
		on, err := strconv.ParseBool(cmp.Or(os.Getenv(Variable(name)), "false"))
		if err != nil {
			f.err = fmt.Errorf("%s must be true or false", Variable(name))
		}
		set.BoolVar(p, name, on, usage)
	}
	text(&f.accessKey, "access-key", "sign requests as this `USER`, with the password in $"+secretKeyVariable)
	text(&f.secretKeyFile, "secret-key-file", "read the password of --access-key from `FILE`")
	boolean(&f.tls, "tls", "connect with TLS; implied by the other --tls flags")
	text(&f.files.CA, "tls-ca", "trust the authorities in this PEM `FILE` instead of the system's")
	text(&f.files.Cert, "tls-cert", "present the client certificate in this PEM `FILE`")
	text(&f.files.Key, "tls-key", "the PEM `FILE` with its key")
	text(&f.serverName, "tls-server-name", "expect this `NAME` in certificates instead of each server's host")
	boolean(&f.insecure, "tls-insecure", "do not verify the servers' certificates")
}

// Security reads the files that the flags name. The zero Flags give the zero Security.
func (f *Flags) Security() (s Security, err error) {
	if f.err != nil {
		return s, f.err
	}
	if f.accessKey != "" {
		s.Credentials.AccessKey = f.accessKey
		s.Credentials.SecretKey = os.Getenv(secretKeyVariable)
		if f.secretKeyFile != "" {
			s.Credentials.SecretKey, err = ReadSecret(f.secretKeyFile)
			if err != nil {
				return s, fmt.Errorf("--secret-key-file: %w", err)
			}
		}
		if s.Credentials.SecretKey == "" {
			return s, errors.New("--access-key needs a password; set " + secretKeyVariable + " or --secret-key-file")
		}
	} else if f.secretKeyFile != "" {
		return s, errors.New("--secret-key-file needs --access-key")
	}
	if f.insecure && f.files.CA != "" {
		return s, errors.New("--tls-insecure would ignore --tls-ca; choose one")
	}
	if f.tls || f.insecure || f.serverName != "" || f.files != (tlsconfig.Files{}) {
		base := &tls.Config{ServerName: f.serverName, InsecureSkipVerify: f.insecure}
		s.TLS, err = tlsconfig.Client(base, f.files, slog.New(slog.DiscardHandler))
		if err != nil {
			return s, fmt.Errorf("%w; check --tls-cert, --tls-key and --tls-ca", err)
		}
	}
	return s, nil
}

// ReadSecret returns the content of a file without its final line ending.
func ReadSecret(path string) (string, error) {
	data, err := textfile.Read(path)
	return strings.TrimRight(string(data), "\r\n"), err
}
