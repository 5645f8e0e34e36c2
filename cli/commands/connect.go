package commands

import (
	"cmp"
	"os"
	"time"

	"github.com/spf13/pflag"

	"peregrine/admin"
	"peregrine/wire/client"
)

const defaultNamesrv = "127.0.0.1:" + admin.DefaultNamesrvPort

// options say how to reach the cluster, and which of its brokers to use.
type options struct {
	namesrv                 string
	onlyCluster, onlyBroker string
	timeout                 time.Duration
	asNode                  string // a configuration file, or empty
	dialFlags               client.Flags
	handler                 client.Handler // serves the requests of brokers; may be nil

	// completeSecurity, if set, adds what dialFlags have left open.
	completeSecurity func(*client.Security) error
}

func (o *options) addFlags(flags *pflag.FlagSet) {
	flags.StringVarP(&o.namesrv, "namesrv", "n", "",
		"name servers, a `LIST` separated by ; (default $NAMESRV_ADDR, the current context or "+defaultNamesrv+")")
	flags.StringVar(&o.onlyCluster, "cluster", "", "use only the brokers of the cluster with this `NAME`")
	flags.StringVarP(&o.onlyBroker, "broker", "b", "", "use only the broker with this `NAME`")
	flags.DurationVar(&o.timeout, "timeout", 5*time.Second, "time limit of each request")
	o.dialFlags.Add(flags)
}

// addAsNodeFlag is for the commands that change the controllers.
func (o *options) addAsNodeFlag(flags *pflag.FlagSet) {
	flags.StringVar(&o.asNode, "as-node", os.Getenv("PEREGRINE_AS_NODE"), "authenticate as a node of the cluster instead of a user, "+
		"with the cluster secret or node certificate in this broker.conf `FILE` (default $PEREGRINE_AS_NODE)")
}

// openClient sets the client from the flags. It connects to nothing yet.
func (a *app) openClient() error {
	if a.timeout <= 0 || a.timeout > 24*time.Hour {
		return admin.Usagef("--timeout must be positive and at most 24h")
	}
	security, err := a.loadSecurity()
	if err != nil {
		return err
	}
	nameServers, err := admin.ParseNameServers(cmp.Or(a.namesrv, os.Getenv("NAMESRV_ADDR"), defaultNamesrv))
	if err != nil {
		return err
	}
	a.Client = admin.New(admin.Options{NameServers: nameServers, Cluster: a.onlyCluster, Broker: a.onlyBroker,
		Timeout: a.timeout, Security: security, Handler: a.handler, Notify: func(text string) { a.note("%s", text) }})
	return nil
}

func (o *options) loadSecurity() (client.Security, error) {
	security, err := o.dialFlags.Security()
	if err != nil {
		return security, admin.Usagef("%w", err)
	}
	if o.completeSecurity != nil {
		if err := o.completeSecurity(&security); err != nil {
			return security, err
		}
	}
	if o.asNode != "" {
		security.Peers, err = loadNodeIdentity(o.asNode)
		if err != nil {
			return security, admin.Usagef("--as-node: %v", err)
		}
	}
	return security, nil
}
