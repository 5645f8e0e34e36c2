package security

import (
	"cmp"
	"crypto/rand"
	"fmt"
	"io"
	"maps"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/internal/shell"
	"peregrine/internal/sysio"
	"peregrine/internal/textfile"
)

// grownConf is the file with which a lone broker becomes a replica. Its broker.conf stays, since
// with the new keys an unplanned restart would wait for nodes that are not running yet.
const grownConf = "replica.conf"

// addition is one run of "security add". plan.nodes are all replicas of the name, the old first.
type addition struct {
	plan
	known  []knownNode // all in the directory, by number
	old    []knownNode // those of the name
	nextID int
}

// knownNode is a node that init or add has written. The operator may have edited its file since.
type knownNode struct {
	node
	text     []byte
	settings map[string]string
}

func addCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use:   "add DIR",
		Short: "Write the certificates and configuration of a further broker group, or of further replicas",
		Long: "Write a directory for each new node into DIR, which \"peregrine security init\" has written. --hosts lists\n" +
			"all replicas of the broker name, the existing ones first. The new nodes get the settings of the first node.",
		Example: "  peregrine security add /etc/peregrine --hosts mq0,mq1,mq2\n" +
			"  peregrine security add /etc/peregrine --hosts mq3,mq4,mq5 --broker-name broker-b",
		Args: cobra.ExactArgs(1),
	}
	a := new(addition)
	flags := cmd.Flags()
	flags.SortFlags = false
	hosts := flags.StringSlice("hosts", nil, "a `LIST` of one or three hosts, as clients reach them")
	flags.StringVar(&a.brokerName, "broker-name", "", "the `NAME` of the broker (default: that of the first node)")
	a.addFlags(flags)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		a.dir = args[0]
		if err := a.complete(*hosts); err != nil {
			return exit.With(exit.Usage, err)
		}
		if err := a.run(*hosts); err != nil {
			return exit.With(exit.Failed, err)
		}
		a.printSteps(cmd.OutOrStdout())
		return nil
	}
	return cmd
}

func (a *addition) run(hosts []string) error {
	ca, err := readAuthority(a.dir, a.days)
	if err != nil {
		return err
	}
	if err := a.readNodes(); err != nil {
		return err
	}
	if err := a.place(hosts); err != nil {
		return err
	}
	a.findSeparateNameServers()
	if err := a.findCluster(); err != nil {
		return err
	}
	if err := a.checkReachable(); err != nil {
		return err
	}
	for _, n := range a.nodes[len(a.old):] {
		if err := a.addNode(ca, n); err != nil {
			return err
		}
	}
	if a.grows() {
		return a.prepareLoneBroker()
	}
	return nil
}

func (a *addition) readNodes() error {
	entries, err := os.ReadDir(a.dir)
	if err != nil {
		return err
	}
	var numbers []int
	for _, entry := range entries {
		if number, _ := strconv.Atoi(entry.Name()[1:]); entry.Name() == fmt.Sprint("n", number) {
			numbers = append(numbers, number)
		}
	}
	if numbers == nil {
		return fmt.Errorf("%s has no node's directory such as n0; copy them back from the nodes", a.dir)
	}
	slices.Sort(numbers)
	for _, number := range numbers {
		n, err := readNode(a.dir, number)
		if err != nil {
			return err
		}
		a.known = append(a.known, n)
		a.nextID = number + 1
		a.brokerName = cmp.Or(a.brokerName, n.settings["brokerName"])
		if n.settings["brokerName"] == a.brokerName {
			a.old = append(a.old, n)
		}
	}
	return nil
}

// addDerivedKeys fills in the keys that a file with peregrine.hosts leaves out. The directory n0 is
// that of the first host, and so on.
func (n *knownNode) addDerivedKeys(number int) error {
	arguments := config.Arguments{Flags: map[string]string{"config": "broker.conf"}, HostPosition: number + 1}
	c, _, err := arguments.Load(func(string) string { return "" }, func(string) ([]byte, error) { return n.text, nil })
	if err != nil {
		return err
	}
	if !c.EnableControllerInNamesrv {
		c.NamesrvListen = config.Off
	}
	for _, key := range config.Keys() {
		if isNodeKey(key.Name) {
			n.settings[key.Name] = key.Get(c)
		}
	}
	return nil
}

func readNode(dir string, number int) (n knownNode, err error) {
	id := fmt.Sprint("n", number)
	path := filepath.Join(dir, id, "broker.conf")
	n.text, err = textfile.Read(path)
	if err == nil {
		n.settings, err = config.ParseChange(n.text)
	}
	if err == nil && n.settings[config.HostsKey] != "" {
		err = n.addDerivedKeys(number)
	}
	if err != nil {
		return n, fmt.Errorf("reading %s: %w; copy it back from its node", path, err)
	}
	// After "security merge", the file has only the ports that the operator has set.
	usual, _ := parseNode("localhost", 0)
	port := func(key string, usualPort int) int {
		value := cmp.Or(n.settings[key], strconv.Itoa(usualPort))
		number, _ := strconv.Atoi(value[strings.LastIndexByte(value, ':')+1:])
		return number
	}
	n.node = node{id: id, host: n.settings["brokerIP1"], broker: port("listenPort", usual.broker),
		namesrv: port("peregrine.namesrvListen", usual.namesrv), grpc: port("peregrine.grpcListen", usual.grpc),
		http: port("peregrine.http", usual.http)}
	if !isHost(n.host) || n.broker == 0 || n.settings["brokerName"] == "" {
		return n, fmt.Errorf("%s lacks brokerName, brokerIP1 or a valid listenPort; add the values that the running broker has", path)
	}
	host, _, _ := net.SplitHostPort(n.settings["peregrine.namesrvListen"])
	host = cmp.Or(host, n.settings["bindAddress"])
	if isHost(host) && !strings.EqualFold(host, "auto") {
		n.bind = host
	}
	// Derive the controller's port from the name server's, for each of the two port layouts that
	// parseNode assigns.
	n.controller = n.namesrv + 2
	if n.namesrv == n.broker+2 {
		n.controller = n.namesrv + 1
	}
	return n, nil
}

// place sets the nodes of the name. A new one gets ports that no other uses.
func (a *addition) place(hosts []string) error {
	var placed []node
	for _, n := range a.known {
		placed = append(placed, n.node)
	}
	for i, n := range a.old {
		if i >= len(hosts) || (hosts[i] != n.host && hosts[i] != n.addr(n.broker)) {
			return fmt.Errorf("%s has a replica at %s; make that entry %d of --hosts, or pass a new --broker-name",
				a.brokerName, n.addr(n.broker), i+1)
		}
		a.nodes[i] = n.node
	}
	for i := len(a.old); i < len(hosts); i++ {
		n := a.nodes[i]
		for shift := 0; slices.ContainsFunc(placed, n.collidesWith); shift += 10 {
			if !isHost(hosts[i]) {
				return fmt.Errorf("another node uses ports too close to %s; choose ports that are at least 8 apart", hosts[i])
			}
			n, _ = parseNode(hosts[i], shift) // complete has checked it
		}
		n.id = fmt.Sprint("n", a.nextID)
		a.nextID++
		a.nodes[i] = n
		placed = append(placed, n)
	}
	return nil
}

// findSeparateNameServers keeps the new nodes visible to the clients that ask only those.
func (a *addition) findSeparateNameServers() {
	first := a.known[0]
	bind, _ := first.listensOn()
	c := config.Config{NamesrvAddr: first.settings["namesrvAddr"], BindAddress: bind, NamesrvListen: strconv.Itoa(first.namesrv)}
	var onNodes []string
	for _, n := range a.known {
		onNodes = append(onNodes, n.addr(n.namesrv))
	}
	for _, n := range a.nodes {
		onNodes = append(onNodes, n.addr(n.namesrv))
	}
	a.separateNameServers = slices.DeleteFunc(c.NameServers(), func(addr string) bool {
		return c.IsEmbeddedNamesrv(addr) || slices.Contains(onNodes, addr)
	})
}

// findCluster sets the name servers and controllers that the name joins, unless its own nodes are
// to run them.
func (a *addition) findCluster() error {
	first := a.known[0]
	if first.settings["brokerName"] == a.brokerName {
		if a.grows() && first.namesrv == 0 {
			return fmt.Errorf("each node needs its name server; remove peregrine.namesrvListen=off from %s/broker.conf", first.id)
		}
		c := config.Config{ControllerDLegerPeers: first.settings["controllerDLegerPeers"]}
		peers, _ := c.ControllerPeers() // a list that is invalid counts as too short
		if len(a.nodes) > max(1, len(peers)) && first.settings["enableControllerMode"] == "true" {
			return fmt.Errorf("%s already has a controller, and this command would add three other controllers; write the files "+
				"of the replicas by hand, with the present controller as controllerAddr, and totalReplicas=3", a.brokerName)
		}
		return nil
	}
	var c config.Config
	for _, n := range a.known {
		if a.runsNameServer(n) {
			a.nameServers = append(a.nameServers, n.addr(n.namesrv))
		}
		c.ControllerAddr = cmp.Or(c.ControllerAddr, n.settings["controllerAddr"])
		c.ControllerDLegerPeers = cmp.Or(c.ControllerDLegerPeers, n.settings["controllerDLegerPeers"])
		if a.controllers == nil {
			a.controllers = c.Controllers()
		}
	}
	if a.nameServers == nil {
		a.nameServers = []string{first.settings["namesrvAddr"]}
		// The first node's namesrvAddr already includes the separate name servers.
		a.separateNameServers = nil
	}
	if len(a.controllers) == 0 && len(a.nodes) > 1 {
		return fmt.Errorf("three replicas need controllers; grow %s first; see docs/operate/grow.md", first.settings["brokerName"])
	}
	return nil
}

// runsNameServer reports whether the embedded name server of a node is on. By default it is off if
// the node's namesrvAddr lists only separate name servers.
func (a *addition) runsNameServer(n knownNode) bool {
	c := config.Config{NamesrvAddr: n.settings["namesrvAddr"]}
	usesOnlyOthers := c.NamesrvAddr != "" && slices.Equal(c.NameServers(), a.separateNameServers)
	return n.namesrv != 0 && (n.settings["peregrine.namesrvListen"] != "" || !usesOnlyOthers)
}

// checkReachable fails if the new nodes would get an address of the first node's file that leads
// nowhere from their machines. The command does not guess a better address: a separate server may
// listen only on loopback, and peregrine.apachePeers must name the address that nodes dial.
func (a *addition) checkReachable() error {
	first := a.known[0]
	path := filepath.Join(a.dir, first.id, "broker.conf")
	if first.namesrv != 0 && config.IsLoopback(first.bind) && !config.IsLoopback(first.host) {
		return fmt.Errorf("new nodes cannot reach a name server that listens on %s; change bindAddress or peregrine.namesrvListen "+
			"in %s and on its node", first.bind, path)
	}
	isElsewhere := func(n node) bool { return n.host != first.host && !config.IsLoopback(n.host) }
	if !slices.ContainsFunc(a.nodes, isElsewhere) {
		return nil
	}
	dialed := slices.Concat([]string{first.addr(first.broker)}, a.nameServers, a.separateNameServers, a.controllers)
	c := config.Config{NamesrvAddr: strings.Join(dialed, ";")}
	for _, addr := range c.NameServers() {
		host, _, _ := net.SplitHostPort(addr)
		if config.IsLoopback(host) || net.ParseIP(host).IsUnspecified() {
			return fmt.Errorf("nodes on other machines cannot reach %s; write that machine's address instead in %s, "+
				"and also in peregrine.apachePeers if it lists the server", addr, path)
		}
	}
	return nil
}

// isNodeKey reports whether a key says where a node is or what role it has, and so is not copied.
func isNodeKey(key string) bool {
	const pattern = `^(broker(Name|Id|Role|IP.|ElectionPriority|Permission)|bindAddress|(l|haL)istenPort|haMasterAddress|namesrvAddr|` +
		`storePath.*|readOnlyCommitLogStorePaths|enableController.*|controller(Addr|DLeger.*|StorePath)|.*Replicas|asyncLearner|` +
		`tls\.server\.(cert|key)Path|peregrine\.(.*Listen|hosts|http|advertise|haAllow|clusterSecretFile))$`
	matches, _ := regexp.MatchString(pattern, key)
	return matches
}

// withSettings returns the text of a broker.conf with other values, if a broker would accept it.
func withSettings(text []byte, settings map[string]string) (string, error) {
	var changes []config.Change
	for _, key := range slices.Sorted(maps.Keys(settings)) {
		changes = append(changes, config.Change{Key: key, To: settings[key]})
	}
	edited, err := config.EditFile(text, changes)
	if err != nil {
		return "", err
	}
	return string(edited), checkConf(string(edited))
}

// addNode writes a node's directory as a whole, so that an interrupted run can be repeated.
func (a *addition) addNode(ca *certificate, n node) error {
	model := slices.Concat(a.old, a.known)[0]
	secret, err := textfile.Read(filepath.Join(a.dir, model.id, "cluster-secret"))
	if err != nil {
		return err
	}
	files, err := a.nodeFiles(ca, n, string(secret), rand.Text())
	if err != nil {
		return err
	}
	shared := maps.Clone(model.settings)
	maps.DeleteFunc(shared, func(key, _ string) bool { return isNodeKey(key) })
	// Copy this key even if the operator has removed it from the model node's file. The new node's
	// value is then empty too.
	shared["initAuthenticationUser"] = model.settings["initAuthenticationUser"]
	files["broker.conf"], err = withSettings([]byte(files["broker.conf"]), shared)
	if err != nil {
		return err
	}
	unfinished := filepath.Join(a.dir, n.id+".tmp")
	if err := os.RemoveAll(unfinished); err != nil {
		return err
	}
	if err := writeFiles(unfinished, files); err != nil {
		return err
	}
	return os.Rename(unfinished, filepath.Join(a.dir, n.id))
}

// grows reports whether a lone broker gets replicas.
func (a *addition) grows() bool {
	if len(a.old) == 0 || len(a.nodes) == 1 {
		return false
	}
	settings := a.old[0].settings
	return settings["enableControllerMode"] != "true" || settings["totalReplicas"] == "1"
}

// prepareLoneBroker writes grownConf, and gives admin.env any new name servers.
func (a *addition) prepareLoneBroker() error {
	lone := a.old[0]
	var c conf
	a.writeRole(&c, lone.node)
	settings, err := config.ParseChange([]byte(c.String()))
	if err != nil {
		return err
	}
	text, err := withSettings(lone.text, settings)
	if err == nil {
		err = replaceFile(filepath.Join(a.dir, lone.id, grownConf), 0o600, text)
	}
	if err != nil || a.nameServers != nil {
		return err
	}
	path := filepath.Join(a.dir, "admin.env")
	before, err := textfile.Read(path)
	if err != nil {
		return sysio.IgnoreMissing(err)
	}
	return replaceFile(path, 0o600, strings.Replace(string(before), exportNameServers(a.nodes[:1]), exportNameServers(a.nodes), 1))
}

func replaceFile(path string, mode os.FileMode, text string) error {
	return sysio.ReplaceWith(sysio.OS{}, path, mode, []byte(text))
}

func (a *addition) printSteps(w io.Writer) {
	fmt.Fprintf(w, "1. Copy the new files of %s to the same paths on its hosts, and give them to the broker's account:\n", a.brokerName)
	var files []string
	for i, n := range a.nodes {
		copied, file := n.id, n.id+"/broker.conf"
		if i == 0 && a.grows() {
			file = n.id + "/" + grownConf
			copied = file
		}
		fmt.Fprintf(w, "     %s   # to %s\n", a.shellPath(copied), n.host)
		files = append(files, a.shellPath(file))
	}
	if !a.grows() {
		fmt.Fprintf(w, "2. Start each node with its broker.conf, and run:\n     peregrine cluster add %s\n", shell.Quote(a.brokerName))
		return
	}
	fmt.Fprintf(w, "2. Run this, which says what to start and when:\n     . %s\n     peregrine cluster grow %s\n",
		a.shellPath("admin.env"), strings.Join(files, " "))
	fmt.Fprintf(w, "3. Rename %s to broker.conf, here and on its host.\n", files[0])
}
