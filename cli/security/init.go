// Package security implements "peregrine security", which writes the files of a locked-down node or
// cluster, adds nodes to it, and renews its certificates.
package security

import (
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"peregrine/internal/exit"
	"peregrine/internal/shell"
)

// plan is what the command was asked for.
type plan struct {
	dir        string // absolute
	store      string // absolute, or empty
	brokerName string
	names      []string // further names of the server certificates
	days       int
	nodes      []node

	// These are set for a further broker name, whose nodes run neither.
	nameServers, controllers []string
	// separateNameServers are those of the first node that run on no node, such as Apache's.
	separateNameServers []string
}

// Command returns the security command.
func Command() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "init [DIR]",
		Short: "Write the certificates, secrets and configuration of a node or cluster with TLS and ACL",
		Long: "Write the certificates, secrets and configuration of a node with TLS and ACL, or of three nodes\nthat replicate one " +
			"broker. DIR, by default peregrine-secure, must be new or empty.\n\nA host gets the usual ports, " +
			"plus 10 each time it is repeated. HOST:PORT gives the broker that port,\nand the node all ports from PORT-2 to PORT+5.",
		Example: "  peregrine security init /etc/peregrine --hosts mq0,mq1,mq2 --store /var/lib/peregrine",
		Args:    cobra.MaximumNArgs(1),
	}
	p := &plan{dir: "peregrine-secure"}
	flags := cmd.Flags()
	flags.SortFlags = false
	hosts := flags.StringSlice("hosts", []string{"127.0.0.1"}, "a `LIST` of one or three hosts, as clients reach them")
	flags.StringVar(&p.brokerName, "broker-name", "broker-a", "the `NAME` of the broker")
	p.addFlags(flags)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if len(args) > 0 {
			p.dir = args[0]
		}
		if err := p.complete(*hosts); err != nil {
			return exit.With(exit.Usage, err)
		}
		files, err := p.files()
		if err != nil {
			return exit.With(exit.Usage, err)
		}
		if err := writeFiles(p.dir, files); err != nil {
			return exit.With(exit.Failed, err)
		}
		p.printSteps(cmd.OutOrStdout())
		return nil
	}
	group := &cobra.Command{Use: "security", Short: "Set up TLS and ACL for a node or a cluster", Args: cobra.NoArgs}
	group.RunE = func(*cobra.Command, []string) error { return group.Help() }
	group.AddCommand(cmd, addCommand(), mergeCommand(), renewCommand())
	return group
}

// addFlags adds those that init and add share.
func (p *plan) addFlags(flags *pflag.FlagSet) {
	flags.StringSliceVar(&p.names, "names", nil, "a `LIST` of further hosts for the certificates, such as a load balancer")
	flags.StringVar(&p.store, "store", "", "keep each node's data below this `DIR` (default: beside its broker.conf)")
	flags.IntVar(&p.days, "days", serverDays, "the server certificates are valid for `N` days")
}

func (p *plan) complete(hosts []string) (err error) {
	if err := checkDays(p.days); err != nil {
		return err
	}
	for _, name := range p.names {
		if !isHost(strings.TrimPrefix(name, "*.")) {
			return fmt.Errorf("--names: %q is neither a host name nor an address", name)
		}
	}
	p.nodes, err = parseNodes(hosts)
	if err != nil {
		return fmt.Errorf("--hosts: %w", err)
	}
	p.dir, err = filepath.Abs(p.dir)
	if err == nil && p.store != "" {
		p.store, err = filepath.Abs(p.store)
	}
	return err
}

// files returns the contents by their paths below dir. A node's directory has all that it needs.
func (p *plan) files() (map[string]string, error) {
	ca, err := newAuthority()
	if err != nil {
		return nil, err
	}
	password := rand.Text()
	secret := rand.Text() + rand.Text()
	files := map[string]string{"ca.pem": ca.certPEM, "ca.key": ca.keyPEM, "admin-password": password + "\n", "admin.env": p.environment()}
	for _, n := range p.nodes {
		own, err := p.nodeFiles(ca, n, secret+"\n", password)
		if err != nil {
			return nil, err
		}
		for name, content := range own {
			files[n.id+"/"+name] = content
		}
	}
	return files, nil
}

// nodeFiles returns the contents of a node's directory by their names.
func (p *plan) nodeFiles(ca *certificate, n node, secret, password string) (map[string]string, error) {
	server, err := ca.issue(append([]string{n.host, "localhost", "127.0.0.1"}, p.names...), p.days)
	if err != nil {
		return nil, err
	}
	text, err := p.brokerConf(n, password)
	return map[string]string{"server.pem": server.certPEM, "server.key": server.keyPEM, "cluster-secret": secret, "broker.conf": text}, err
}

func exportNameServers(nodes []node) string {
	var nameServers []string
	for _, n := range nodes {
		nameServers = append(nameServers, n.addr(n.namesrv))
	}
	return "export NAMESRV_ADDR=" + shell.Quote(strings.Join(nameServers, ";")) + "\n"
}

func (p *plan) environment() string {
	return exportNameServers(p.nodes) +
		"export PEREGRINE_TLS_CA=" + p.shellPath("ca.pem") + "\n" +
		"export PEREGRINE_ACCESS_KEY=admin\n" +
		"export PEREGRINE_SECRET_KEY_FILE=" + p.shellPath("admin-password") + "\n"
}

func (p *plan) shellPath(name string) string { return shell.Quote(filepath.Join(p.dir, name)) }

// writeFiles never replaces a file, because a cluster may be running with the secrets in it.
// The directory may have others, such as the broker.conf of the package.
func writeFiles(dir string, files map[string]string) error {
	for _, name := range slices.Sorted(maps.Keys(files)) {
		entry, _, _ := strings.Cut(name, "/")
		if _, err := os.Lstat(filepath.Join(dir, entry)); err == nil {
			return fmt.Errorf(`%s already has %s; name a new directory, or add nodes with "peregrine security add"`, dir, entry)
		}
	}
	for name, content := range files {
		path := filepath.Join(dir, name)
		if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
			return err
		}
		f, err := os.OpenFile(path, os.O_WRONLY|os.O_CREATE|os.O_EXCL, 0o600)
		if err != nil {
			return err
		}
		_, err = f.WriteString(content)
		if err := errors.Join(err, f.Sync(), f.Close()); err != nil {
			return err
		}
	}
	return nil
}

func (p *plan) printSteps(w io.Writer) {
	fmt.Fprintf(w, "Wrote %s. Only you can read its files.\n\n", p.dir)
	fmt.Fprintln(w, "1. Copy each node's directory to the same path on its host, give it to the broker's account, and start it:")
	for _, n := range p.nodes {
		fmt.Fprintf(w, "     peregrine -c %s   # on %s\n", p.shellPath(n.id+"/broker.conf"), n.host)
	}
	fmt.Fprintf(w, `2. Create the topics, the groups and a user for each application:
     . %s
     peregrine topic create orders
     peregrine group create billing
     peregrine user create billing
     peregrine acl grant billing topic:orders group:billing --actions sub,get
3. Give each application its password and ca.pem, and turn on TLS in it.
4. Keep ca.key away from the nodes. "peregrine security renew" needs it within %d days.
5. See what is still open:
     peregrine doctor -c %s
`, p.shellPath("admin.env"), p.days, p.shellPath("n0/broker.conf"))
}
