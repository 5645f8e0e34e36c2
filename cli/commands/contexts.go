package commands

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"peregrine/admin"
	"peregrine/internal/sysio"
	"peregrine/internal/textfile"
	"peregrine/wire/client"
)

const (
	contextVariable      = "PEREGRINE_CONTEXT"
	contextsFileVariable = "PEREGRINE_CONTEXTS_FILE"
)

// These are the flags that a context holds. A password has no flag, and so is never saved.
var (
	securityFlags = []string{"access-key", "secret-key-file", "tls", "tls-ca", "tls-cert", "tls-key", "tls-server-name", "tls-insecure"}
	contextFlags  = append([]string{"namesrv", "controller", "cluster"}, securityFlags...)
	pathFlags     = []string{"secret-key-file", "tls-ca", "tls-cert", "tls-key"}
)

// contextsFile is the user's file of named contexts.
type contextsFile struct {
	Current  string                       `json:"current,omitempty"`
	Contexts map[string]map[string]string `json:"contexts"` // by name, then by flag

	path string // empty for a user without a home directory
}

func loadContexts() (*contextsFile, error) {
	f := &contextsFile{path: os.Getenv(contextsFileVariable)}
	if dir, err := os.UserConfigDir(); err == nil && f.path == "" {
		f.path = filepath.Join(dir, "peregrine", "contexts.json")
		if _, err := os.Lstat(f.path); err != nil {
			return f, nil // in a container, HOME is often a directory that this user cannot enter
		}
	}
	data, err := textfile.Read(f.path)
	if errors.Is(err, os.ErrNotExist) {
		return f, nil
	} else if err != nil {
		return nil, err
	}
	if err := f.decode(data); err != nil {
		return nil, fmt.Errorf("%s is invalid: %w; correct or remove it", f.path, err)
	}
	return f, nil
}

func (f *contextsFile) decode(data []byte) error {
	if err := decodeStrictly(data, f); err != nil {
		return err
	}
	for name, values := range f.Contexts {
		// A context without an address would send its credentials to the default name server, which
		// may belong to another cluster.
		if values["namesrv"] == "" {
			return fmt.Errorf("context %q has no namesrv", name)
		}
		for flag := range values {
			if !slices.Contains(contextFlags, flag) {
				return fmt.Errorf("context %q has the unknown setting %q", name, flag)
			}
		}
	}
	return nil
}

// decodeStrictly is json.Unmarshal, but rejects unknown fields.
func decodeStrictly(data []byte, v any) error {
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(v); err != nil {
		// Limit the length, because the decoder's error can quote a field name of any size.
		return fmt.Errorf("%.200s", strings.TrimPrefix(err.Error(), "json: "))
	}
	if len(bytes.TrimSpace(data[decoder.InputOffset():])) > 0 {
		return errors.New("there is text after the JSON object")
	}
	return nil
}

func (f *contextsFile) save() error {
	if f.path == "" {
		return errors.New("there is no directory for contexts; set HOME or " + contextsFileVariable)
	}
	if err := os.MkdirAll(filepath.Dir(f.path), 0o700); err != nil {
		return err
	}
	data, err := json.MarshalIndent(f, "", "  ")
	if err != nil {
		return err
	}
	temp := fmt.Sprint(f.path, ".", os.Getpid()) // two shells may save at once
	return sysio.ReplaceVia(sysio.OS{}, temp, f.path, 0o600, func(file sysio.File) error {
		_, err := file.WriteAt(append(data, '\n'), 0)
		return err
	})
}

func (f *contextsFile) find(name string) (map[string]string, error) {
	if f.Contexts[name] == nil {
		return nil, admin.Usagef(`there is no context %q; see "peregrine context list"`, name)
	}
	return f.Contexts[name], nil
}

// chooseContext returns the context of this run, or nil values. An address from anywhere else
// excludes all of a context, so that its credentials reach only its own cluster.
func (a *app) chooseContext(flags *pflag.FlagSet) (name string, values map[string]string, err error) {
	if flags.Lookup("context") == nil { // the scripts that call mqadmin know nothing of contexts
		return "", nil, nil
	}
	// Reject an empty value, as from --broker "$UNSET" in a script. If it counted as no flag, a
	// deletion would go to the default address or to all brokers.
	for _, key := range []string{"namesrv", "controller", "cluster", "broker"} {
		if flags.Changed(key) && flags.Lookup(key).Value.String() == "" {
			return "", nil, admin.Usagef("--%s is empty; give it a value or leave it out", key)
		}
	}
	hasAddress := flags.Changed("namesrv") || flags.Changed("controller")
	isExplicit := flags.Changed("context")
	switch {
	case isExplicit && hasAddress:
		return "", nil, admin.Usagef("--context excludes -n and --controller, " +
			"so that the context's credentials are sent only to its own addresses")
	case isExplicit:
	case hasAddress:
		return "", nil, nil
	case os.Getenv("NAMESRV_ADDR") != "" && os.Getenv(contextVariable) != "":
		return "", nil, admin.Usagef("both NAMESRV_ADDR and %s are set; unset one, or pass -n or --context", contextVariable)
	case os.Getenv("NAMESRV_ADDR") != "":
		return "", nil, nil
	}
	f, err := loadContexts()
	if err != nil {
		return "", nil, err
	}
	name = cmp.Or(os.Getenv(contextVariable), f.Current)
	if isExplicit {
		// Use the value of --context even if it is empty, as from an unset variable in a script.
		// The lookup then fails, and the command does not run against the current context.
		name = a.contextName
	} else if name == "" {
		return "", nil, nil
	}
	values, err = f.find(name)
	return name, values, err
}

// applyContext gives the flags that the user has left out the values of the chosen context. It
// returns what the user must be told about that.
func (a *app) applyContext(flags *pflag.FlagSet) (notes []string, _ error) {
	name, values, err := a.chooseContext(flags)
	if values == nil {
		return overriddenContext(flags), err
	}
	if flags.Lookup("controller") != nil && values["controller"] == "" {
		return nil, admin.Usagef(`context %s has no controller; add one with "peregrine context set %[1]s --controller LIST"`, name)
	}
	a.contextName = name
	a.contextImplied = !flags.Changed("context")
	if a.contextImplied {
		notes = append(notes, fmt.Sprintf("using context %s (%s)", name, values["namesrv"]))
	}
	if flags.Changed("access-key") && flags.Lookup("access-key").Value.String() != values["access-key"] {
		// The command line names another user than the context does, so the context's secret key
		// does not belong to that user.
		delete(values, "secret-key-file")
	}
	for _, key := range contextFlags {
		flag := flags.Lookup(key)
		if flag == nil || flag.Changed {
			continue
		}
		// A context ignores the environment variables of the security flags, so warn if one is set.
		// They may be left over from work on another cluster, and one of them turns off the
		// verification of certificates.
		if variable := client.Variable(key); slices.Contains(securityFlags, key) && os.Getenv(variable) != "" {
			notes = append(notes, fmt.Sprintf("warning: %s does not apply to a context; pass --%s", variable, key))
		}
		value := values[key]
		if flag.Value.Type() == "bool" {
			value = cmp.Or(value, "false")
		}
		if err := flag.Value.Set(value); err != nil {
			return nil, fmt.Errorf("context %s has an invalid value for %s: %w", name, key, err)
		}
	}
	return notes, nil
}

// overriddenContext returns a warning if NAMESRV_ADDR leads a command away from the current
// context, which the user may have chosen in another shell.
func overriddenContext(flags *pflag.FlagSet) []string {
	addr := os.Getenv("NAMESRV_ADDR")
	namesServer := flags.Changed("namesrv") || flags.Changed("controller")
	if addr == "" || flags.Lookup("context") == nil || namesServer {
		return nil
	}
	f, err := loadContexts()
	if err != nil || f.Current == "" { // this command does not need the file
		return nil
	}
	return []string{fmt.Sprintf("warning: NAMESRV_ADDR (%s) overrides the current context %s", addr, f.Current)}
}

// errForeignAddress is for an address on the command line that may not belong to the context.
func (a *app) errForeignAddress(addr string) error {
	return admin.Usagef("%s is not a registered broker of context %s; "+
		"pass --context %[2]s to send the context's credentials there anyway, or -n to use no context",
		addr, a.contextName)
}

func completeContexts(*cobra.Command, []string, string) ([]string, cobra.ShellCompDirective) {
	f, err := loadContexts()
	if err != nil {
		return nil, cobra.ShellCompDirectiveNoFileComp
	}
	names := slices.DeleteFunc(slices.Sorted(maps.Keys(f.Contexts)), func(name string) bool { return !admin.LegalName(name) })
	return names, cobra.ShellCompDirectiveNoFileComp
}

// onContexts returns a command that works on the file of contexts, and uses none of them.
func (a *app) onContexts(use, short string, run func(f *contextsFile, flags *pflag.FlagSet) error) *cobra.Command {
	cmd := a.command(use, short, nil)
	cmd.ValidArgsFunction = completeContexts
	cmd.RunE = func(*cobra.Command, []string) error {
		return a.execute(cmd, func() error {
			f, err := loadContexts()
			if err != nil {
				return err
			}
			return run(f, cmd.Flags())
		})
	}
	return cmd
}

func (a *app) contextCommand() *cobra.Command {
	set := a.onContexts("set NAME", "Save a cluster's addresses and credentials as a context, or change them; "+
		"an empty value removes a setting", a.setContext)
	set.Example = "  peregrine context set prod -n 'mq1:9876;mq2:9876' --access-key admin --secret-key-file password --tls-ca ca.pem"
	set.Flags().StringP("namesrv", "n", "", "name servers, a `LIST` separated by ;")
	set.Flags().StringP("controller", "a", "", "controllers, a `LIST` separated by ;")
	set.Flags().String("cluster", "", "use only the brokers of the cluster with this `NAME`")
	new(client.Flags).Add(set.Flags())
	list := a.onContexts("list", "List the contexts", a.listContexts)
	list.Aliases = []string{"ls"}
	cmd := parent("context", "Save the addresses and credentials of clusters as named contexts", set, list,
		a.onContexts("use NAME", "Use this context for all commands that are given no address", a.useContext),
		a.onContexts("unset", "Stop using the current context", a.unsetContext),
		a.onContexts("delete NAME", "Delete a context", a.deleteContext))
	a.addOutputFlags(cmd.PersistentFlags())
	return cmd
}

func (a *app) setContext(f *contextsFile, flags *pflag.FlagSet) (err error) {
	name := flags.Arg(0)
	if err := admin.CheckName("context", name); err != nil {
		return err
	}
	values := map[string]string{}
	maps.Copy(values, f.Contexts[name])
	for _, key := range contextFlags {
		value := flags.Lookup(key).Value.String()
		switch {
		case !flags.Changed(key):
		case value == "":
			delete(values, key)
		case slices.Contains(pathFlags, key):
			values[key], err = existingPath(value)
			if err != nil {
				return admin.Usagef("--%s: %v", key, err)
			}
		default:
			values[key] = value
		}
	}
	if values["namesrv"] == "" {
		return admin.Usagef("a context needs its name servers; pass -n")
	}
	if _, err := admin.ParseNameServers(values["namesrv"]); err != nil {
		return err
	}
	if f.Contexts == nil {
		f.Contexts = map[string]map[string]string{}
	}
	f.Contexts[name] = values
	return a.saveContexts(f, "saved", name)
}

// existingPath returns a path that is valid in any working directory.
func existingPath(path string) (string, error) {
	if _, err := os.Stat(path); err != nil {
		return "", err
	}
	return filepath.Abs(path)
}

func (a *app) saveContexts(f *contextsFile, action, name string) error {
	if err := f.save(); err != nil {
		return err
	}
	a.out.Object(map[string]string{"action": action, "context": name})
	a.out.Line("%s context %s", action, name)
	return nil
}

func (a *app) listContexts(f *contextsFile, _ *pflag.FlagSet) error {
	a.out.Table("CONTEXT", "CURRENT", "NAME-SERVERS", "SETTINGS")
	for _, name := range slices.Sorted(maps.Keys(f.Contexts)) {
		values := f.Contexts[name]
		object := map[string]any{"context": name, "current": name == f.Current, "settings": values}
		a.out.Row(object, name, name == f.Current, values["namesrv"], joinPairs(values, "namesrv"))
	}
	a.noteIfNone(len(f.Contexts), `no contexts; create one with "peregrine context set"`)
	return nil
}

func (a *app) useContext(f *contextsFile, flags *pflag.FlagSet) error {
	f.Current = flags.Arg(0)
	if _, err := f.find(f.Current); err != nil {
		return err
	}
	for _, variable := range []string{"NAMESRV_ADDR", contextVariable} {
		if os.Getenv(variable) != "" {
			a.note("warning: %s overrides the current context until you unset it", variable)
		}
	}
	return a.saveContexts(f, "selected", f.Current)
}

func (a *app) unsetContext(f *contextsFile, _ *pflag.FlagSet) error {
	name := f.Current
	if name == "" {
		a.note("there is no current context")
		return nil
	}
	f.Current = ""
	return a.saveContexts(f, "deselected", name)
}

func (a *app) deleteContext(f *contextsFile, flags *pflag.FlagSet) error {
	name := flags.Arg(0)
	if _, err := f.find(name); err != nil {
		return err
	}
	delete(f.Contexts, name)
	if f.Current == name {
		f.Current = ""
	}
	return a.saveContexts(f, "deleted", name)
}
