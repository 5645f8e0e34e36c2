package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"peregrine/internal/catalog"
	"peregrine/wire"
)

// View says which of the selected brokers are down. A name server leaves such a broker out of all
// routes, so without the view a result would look complete when it is not.
//
// An operation cannot forget to check the view, because the first lookup of a Client warns of the
// broker names that are down. An operation that handles them itself turns that warning off by
// calling Begin or ClusterView.
type View struct {
	// Down is sorted. A controller or peregrine's name server knows these broker names, but they
	// are not registered, or they follow a catalog and none of their replicas responds.
	Down []string
	// Unelected are the broker names that are not registered because they await their first master.
	Unelected []string
	Members   []string // the broker names that follow a catalog, whether they are down or not

	registered wire.ClusterInfo
	sources    []Server // the name servers whose answers make up registered, the last asked first
	isCutOff   bool     // the view comes from name servers that report wire.DepartedHeader.CutOff
	// silent has the replicas of catalog members that are registered but do not respond. A name
	// server lists a machine that has failed for up to two more minutes.
	silent  []Server
	failure error // a broker's error, if no broker of its cluster has responded
}

func (v View) brokers() []wire.BrokerData {
	return slices.Collect(maps.Values(v.registered.BrokerAddrTable))
}

// IsRegistered reports whether a name server lists a replica of a broker name.
func (v View) IsRegistered(name string) bool {
	return len(v.registered.BrokerAddrTable[name].BrokerAddrs) > 0
}

// lacksMaster reports whether only slaves of a broker name are registered.
func (v View) lacksMaster(name string) bool {
	return v.IsRegistered(name) && v.registered.BrokerAddrTable[name].BrokerAddrs[0] == ""
}

// masterless returns the first slave of each selected broker name that lacks a master.
func (c *Client) masterless(v View) []Server {
	return slices.DeleteFunc(MastersOf(c.ReplicasOf(v.brokers())), func(b Server) bool { return b.ID == 0 })
}

// RetireHint continues the advice to start a broker name that is down. It does not offer to retire
// the broker name on the word of a name server that is cut off, because the broker may be serving.
func (v View) RetireHint(name string) string {
	if v.isCutOff {
		return "or check the network and list all name servers in -n, because this name server reaches no leading controller"
	}
	return fmt.Sprintf(`or run "peregrine cluster retire %s --stopped" if it is gone for good`, name)
}

// SkipDownWarning is for a caller that reports the brokers that are down in its own way.
func (c *Client) SkipDownWarning() { c.downReported.Store(true) }

func (c *Client) warnOfAbsent(v View) {
	if absent := v.Absent(); len(absent) > 0 {
		c.note("warning: this result is incomplete, because it leaves out each broker that is down: %s", v.describe(absent))
	}
}

func (c *Client) warnOfMasterless(v View) {
	for _, b := range c.masterless(v) {
		c.note("warning: broker %s has no master, and what its slave reports may be out of date; %s", b.Name, noMasterHint)
	}
}

// registeredBrokers returns the brokers of all clusters, and gives the warning that View describes.
func (c *Client) registeredBrokers(ctx context.Context) ([]wire.BrokerData, error) {
	v, err := c.NameServerView(ctx)
	if err == nil && !c.downReported.Swap(true) {
		c.warnOfAbsent(v)
		c.warnOfMasterless(v)
	}
	return v.brokers(), err
}

// reportedStatus is a replica's response to GET_CATALOG_STATUS.
type reportedStatus struct {
	Server
	catalog.Status
	err error
}

// ClusterView adds to NameServerView what each replica knows from its controllers. The caller must
// report the brokers that are down. It fails only if no name server responds.
func (c *Client) ClusterView(ctx context.Context) (View, error) {
	c.SkipDownWarning()
	v, err := c.NameServerView(ctx)
	if err != nil || c.intent != 0 {
		return v, err
	}
	reports, _ := Each(c.ReplicasOf(v.brokers()), func(b Server) (reportedStatus, error) {
		status, err := c.CatalogStatus(ctx, b)
		return reportedStatus{b, status, err}, nil
	})
	byCluster := map[string][]reportedStatus{}
	for _, r := range reports {
		byCluster[r.Cluster] = append(byCluster[r.Cluster], r)
	}
	hasAskedAll := len(v.Down) > 0 || len(c.NameServers()) == 1
	for _, list := range byCluster {
		v.addCluster(list)
	}
	if c.options.Broker != "" {
		v.Down = nil
		v.Unelected = nil
	}
	// The controllers may know a broker name that has yet to register with a restarted name server.
	// Ask the other name servers before that broker name is reported as down.
	hasUnregistered := slices.ContainsFunc(v.Down, func(name string) bool { return !v.IsRegistered(name) })
	if hasUnregistered && !hasAskedAll && !c.asked.asksAll.Swap(true) {
		return c.ClusterView(ctx)
	}
	slices.Sort(v.Down)
	v.Down = slices.Compact(v.Down)
	return v, nil
}

func (v *View) addCluster(reports []reportedStatus) {
	responds := map[string]bool{}
	var status catalog.Status
	for _, r := range reports {
		if r.err == nil {
			responds[r.Name] = true
		}
		if len(status.Members) == 0 && len(r.Members)+len(r.Unelected) > 0 {
			status = r.Status
		}
	}
	if len(responds) == 0 {
		v.failure = reports[0].err
		return
	}
	v.Members = append(v.Members, status.Members...)
	v.Unelected = append(v.Unelected, slices.DeleteFunc(status.Unelected, v.IsRegistered)...)
	v.Down = append(v.Down, slices.DeleteFunc(status.Others, v.IsRegistered)...)
	v.Down = append(v.Down, slices.DeleteFunc(status.Members, func(name string) bool { return responds[name] })...)
	for _, r := range reports {
		// If a master does not respond but its slaves do, it may be unreachable only from here, and
		// still be the master. Keep it in the list, or MastersOf would choose a slave in its place.
		isMasterOfRunningSlaves := r.ID == 0 && responds[r.Name]
		if r.err != nil && slices.Contains(v.Members, r.Name) && !isMasterOfRunningSlaves {
			v.silent = append(v.silent, r.Server)
		}
	}
}

// Absent returns, sorted, the broker names whose queues cannot be reached: Down and Unelected.
func (v View) Absent() []string {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(v.Down, v.Unelected))))
}

// describe lists broker names, with the addresses at which they are still registered.
func (v View) describe(names []string) string {
	var list []string
	for _, name := range names {
		if addrs := v.registered.BrokerAddrTable[name].BrokerAddrs; len(addrs) > 0 {
			name += " at " + strings.Join(slices.Sorted(maps.Values(addrs)), " and ")
		}
		list = append(list, name)
	}
	return strings.Join(list, ", ")
}

// AbsentBrokerNames returns View.Absent. It fails if it cannot tell.
func (c *Client) AbsentBrokerNames(ctx context.Context) ([]string, error) {
	v, err := c.ClusterView(ctx)
	return v.Absent(), cmp.Or(err, v.failure)
}

// CheckComplete fails if a broker name is down or awaits its first master. A broker name that
// awaits its first master counts because, after a restore from a backup, it already has topics.
func (c *Client) CheckComplete(ctx context.Context) error {
	v, err := c.ClusterView(ctx)
	if len(v.Down) > 0 {
		return fmt.Errorf("broker %s is down and has no master, so its topics and groups are unknown; start it, %s",
			v.describe(v.Down[:1]), v.RetireHint(v.Down[0]))
	}
	if len(v.Unelected) > 0 {
		return fmt.Errorf(`broker %s awaits its first election, so its topics and groups are unknown; `+
			`see "peregrine controller status", %s`, v.Unelected[0], v.RetireHint(v.Unelected[0]))
	}
	return cmp.Or(err, v.failure)
}

// Intent says what a broker name that is down means for an operation.
type Intent int

const (
	// Reading changes nothing. Its result is incomplete, but still of use.
	Reading Intent = iota + 1
	// OnEachBroker changes what each broker name has for itself, such as offsets and queues. A
	// broker name that is down misses the change.
	OnEachBroker
	// ViaCatalog makes a change that a member of the catalog gets when it returns.
	ViaCatalog
	// ForAllMembers is ViaCatalog for users, groups and quotas, which cannot differ between the
	// members. The first member that makes the change makes it for all.
	ForAllMembers
)

// Begin takes the view of the cluster that holds for the rest of an operation. From then on, the
// client skips the replicas of catalog members that do not respond, since the catalog brings them
// up to date later. Begin must precede the choice of brokers, and must not run concurrently with
// other methods. Only the first call counts, so that an operation can be a part of a larger
// operation.
//
// If a broker name is down, a command still changes the running brokers, since a user may have to
// be locked out at once. It then calls Finish, which reports what was missed. In a Session, Begin
// instead refuses a change that would miss a broker name.
func (c *Client) Begin(ctx context.Context, intent Intent) error {
	if c.intent != 0 {
		return nil
	}
	v, err := c.ClusterView(ctx)
	if err != nil {
		return err
	}
	c.view = v
	c.intent = intent
	c.warnOfMasterless(v)
	switch {
	case intent == Reading:
		c.warnOfAbsent(v)
		return v.failure
	case intent == ForAllMembers && c.selectsOneOfSeveralMembers():
		return Usagef("--broker does not apply: all brokers of this cluster have the same groups, users and quotas")
	case c.inSession():
		return c.checkReached()
	}
	return nil
}

func (c *Client) selectsOneOfSeveralMembers() bool {
	return len(c.view.Members) > 1 && slices.Contains(c.view.Members, c.options.Broker)
}

// Shares reports whether a change that one of the brokers makes reaches all members of its catalog.
func (c *Client) Shares(brokers ...Server) bool {
	isMember := func(b Server) bool { return slices.Contains(c.view.Members, b.Name) }
	return c.intent == ForAllMembers && slices.ContainsFunc(brokers, isMember)
}

// Finish takes the error of an operation, which may be nil, and adds what the operation has missed.
// It returns an error if the change has not reached a broker name that is down, and only warns if
// the catalog will bring that broker name up to date.
func (c *Client) Finish(err error) error {
	missesBrokers := c.intent > Reading && len(c.view.Down) > 0
	if err != nil && missesBrokers && !c.inSession() {
		// Name the brokers that are down, since they may explain the error. For example, a group
		// that "does not exist" may exist on one of them.
		return fmt.Errorf("%w (down: %s)", err, c.view.describe(c.view.Down))
	}
	if err := cmp.Or(err, c.checkReached()); err != nil {
		return err
	}
	if missesBrokers {
		c.note("the catalog keeps the change until the return of each broker that is down: %s", c.view.describe(c.view.Down))
	}
	for _, server := range slices.Concat(c.view.silent, c.skippedNameServers) {
		if !slices.Contains(c.view.Down, server.Name) {
			c.note("warning: %s does not respond, and was left out", server)
		}
	}
	return nil
}

// checkReached fails if a change misses a broker name.
func (c *Client) checkReached() error {
	if c.view.failure != nil {
		return fmt.Errorf("cannot tell whether the change reaches every broker: %w", c.view.failure)
	}
	catchesUp := func(name string) bool { return c.intent != OnEachBroker && slices.Contains(c.view.Members, name) }
	missed := slices.DeleteFunc(slices.Clone(c.view.Down), catchesUp)
	if c.intent == Reading || len(missed) == 0 {
		return nil
	}
	problem := "the change has not reached"
	if c.inSession() {
		problem = "nothing was changed, because the change would not reach"
	}
	return fmt.Errorf("%s a broker that is down: %s; repeat it when that broker is back, %s",
		problem, c.view.describe(missed), c.view.RetireHint("NAME"))
}

// ConnectNameServers must be called before routes are deleted, and fails unless all name servers
// can be reached. If the cluster has a catalog, a name server that is down is skipped instead. It
// will start without routes, so it cannot bring the deleted route back. ConnectNameServers must not
// run concurrently with other methods.
func (c *Client) ConnectNameServers() error {
	servers := c.NameServers()
	defer c.dialAllSoon(servers).Stop()
	var running []Server
	for _, server := range servers {
		_, err := c.connect(server)
		switch {
		case err == nil:
			running = append(running, server)
		case len(c.view.Members) > 0 && errors.As(err, new(unreachable)):
			c.skippedNameServers = append(c.skippedNameServers, server)
		default:
			return err
		}
	}
	c.options.NameServers = running
	return nil
}
