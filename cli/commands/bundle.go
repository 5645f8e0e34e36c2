package commands

import (
	"archive/zip"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"peregrine/admin"
	"peregrine/internal/config"
	"peregrine/internal/plural"
	"peregrine/wire"
)

// pageBytesMax bounds one response of an HTTP port.
const pageBytesMax = 64 << 20

// bundlePages are the files from an HTTP port, with their paths. Profiles have call stacks and
// counts, but no contents of memory. With debug=2, the goroutines would show their arguments.
var bundlePages = [][2]string{{"readyz.txt", "/readyz"}, {"metrics.txt", "/metrics"},
	{"goroutines.txt", "/debug/pprof/goroutine?debug=1"}, {"heap.pprof", "/debug/pprof/heap"}}

// bundle is one run of support-bundle. It sends no request that returns a message or a user.
type bundle struct {
	*app
	version string
	urls    []string

	archive  *zip.Writer
	err      error    // the first failure to write
	problems []string // the parts that are missing, each with its cause
	reached  bool     // a server has responded
}

func (a *app) bundleCommand() *cobra.Command {
	b := &bundle{app: a}
	cmd := a.command("support-bundle [FILE]", "Collect the state of a cluster in a zip file for a bug report", b.run)
	cmd.Long = "Write the health, replicas, settings, statistics, stalls, topics, groups and lag of a cluster to a new zip file.\n" +
		"It has names and addresses, but no messages, user tables or secret settings."
	cmd.Example = "  peregrine support-bundle --http http://127.0.0.1:10920"
	cmd.PreRun = func(*cobra.Command, []string) { b.version = cmd.Root().Version }
	cmd.Flags().StringArrayVar(&b.urls, "http", nil, "add the metrics and profiles of the node whose web console is at this `URL`; "+
		"repeatable")
	return cmd
}

func (b *bundle) run(ctx context.Context, args []string) error {
	path := optional(args, 0, time.Now().Format("peregrine-support-20060102-150405.zip"))
	if path == standardStream && isTerminal(b.stdout) {
		return admin.Usagef("a zip file cannot be written to a terminal; name a file")
	}
	nodes, err := admin.Each(b.urls, b.parseURL)
	if err != nil {
		return err
	}
	if err := b.writeFile(path, func(w io.Writer) error { return b.write(ctx, w, nodes) }); err != nil {
		return err
	}
	if len(b.problems) > 0 {
		b.note("warning: %s could not be collected; see manifest.json in the bundle", plural.Count(len(b.problems), "part"))
	}
	if path != standardStream {
		b.out.Object(map[string]any{"action": "wrote", "file": path, "missing": len(b.problems)})
		b.out.Line("wrote %s", path)
	}
	return nil
}

// parseURL checks a value of --http. Unlike Remoting, HTTP carries the password itself.
func (b *bundle) parseURL(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	isHTTP := err == nil && (u.Scheme == "http" || u.Scheme == "https")
	if !isHTTP || !namesOnlyHost(u) {
		return nil, admin.Usagef("invalid --http: expected http://HOST:PORT or https://HOST:PORT")
	}
	switch {
	case b.Security().Credentials.AccessKey == "":
	case b.contextImplied:
		return nil, b.errForeignAddress(u.Host)
	case u.Scheme == "http" && !config.IsLoopback(u.Hostname()):
		return nil, admin.Usagef("--http would send the password to %s in plain text; use https, or run the command on that machine",
			u.Host)
	}
	return &url.URL{Scheme: u.Scheme, Host: u.Host}, nil
}

// namesOnlyHost reports whether u has a host, but neither a user nor a path.
func namesOnlyHost(u *url.URL) bool {
	return u.Host != "" && u.User == nil && strings.Trim(u.Path, "/") == ""
}

// write goes on after a failed request, since a bundle is most needed when something is down.
func (b *bundle) write(ctx context.Context, w io.Writer, nodes []*url.URL) error {
	b.archive = zip.NewWriter(w)
	b.addCluster(ctx)
	for _, node := range nodes {
		for _, page := range bundlePages {
			content, err := b.fetch(ctx, node.String()+page[1])
			b.addFile("http/"+fileName(node.Host)+"/"+page[0], content, err)
		}
	}
	if !b.reached {
		return errors.New(b.problems[0])
	}
	b.add("manifest.json", map[string]any{"version": b.version, "platform": runtime.GOOS + "/" + runtime.GOARCH,
		"time": time.Now().Format(time.RFC3339), "missing": append([]string{}, b.problems...)}, nil)
	return cmp.Or(b.err, b.archive.Close())
}

func (b *bundle) addCluster(ctx context.Context) {
	for _, server := range b.NameServers() {
		info, err := b.ClusterInfo(ctx, server)
		b.reached = b.reached || err == nil
		addrs := map[string]map[int64]string{}
		for name, data := range info.BrokerAddrTable {
			addrs[data.Cluster+"/"+name] = data.BrokerAddrs
		}
		b.add("namesrv/"+fileName(server.Addr)+".json", addrs, err)
	}
	b.add("health.json", (&health{app: b.app, diskPercentMax: defaultDiskPercent}).check(ctx), nil)
	sets, err := b.ReplicaSets(ctx, true)
	var replicas []admin.ReplicaStatus
	for _, set := range sets {
		replicas = append(replicas, set.Members...)
	}
	b.add("replicas.json", replicas, err)
	for _, s := range replicas {
		b.addReplica(ctx, s)
	}
}

func (b *bundle) addReplica(ctx context.Context, s admin.ReplicaStatus) {
	server := s.Server()
	dir := "brokers/" + fileName(fmt.Sprint(s.Broker, "-", s.ID)) + "/"
	settings, err := b.Settings(ctx, server)
	b.add(dir+"settings.json", withoutSecrets(settings), err)
	info, err := b.RuntimeInfo(ctx, server)
	b.add(dir+"status.json", info, err)
	if record, err := b.Stalls(ctx, server); !errors.Is(err, admin.ErrNoStallRecord) {
		b.add(dir+"stalls.json", record, err)
	}
	if !s.Master {
		return
	}
	configs, err := b.TopicsOn(ctx, server, true)
	topics := map[string]shownTopic{}
	for name, config := range configs {
		topics[name] = showTopic(server, name, config)
	}
	b.add(dir+"topics.json", topics, err)
	groups, err := b.groupsOn(ctx, server)
	b.add(dir+"groups.json", groups, err)
}

type bundledGroup struct {
	Settings wire.SubscriptionGroupConfig `json:"settings"`
	Lag      []admin.QueueLag             `json:"lag"`
	Members  []admin.Member               `json:"members"`
	Error    string                       `json:"error,omitempty"`
}

func (b *bundle) groupsOn(ctx context.Context, server admin.Server) ([]bundledGroup, error) {
	only := []admin.Server{server}
	table, err := b.Groups(ctx, only)
	if err != nil {
		return nil, err
	}
	return admin.Each(slices.Sorted(maps.Keys(table)), func(name string) (g bundledGroup, err error) {
		g.Settings = table[name][server]
		g.Lag, err = b.Lag(ctx, only, name)
		if err == nil {
			g.Members, err = b.Members(ctx, only, name)
		}
		for _, m := range g.Members {
			for topic := range m.Subscriptions {
				m.Subscriptions[topic] = hidden // a filter quotes the values of properties
			}
		}
		// A broker may reject the request because the user may see only some groups. Record the
		// rejection, and go on with the other groups.
		if _, rejected := errors.AsType[*admin.Rejection](err); rejected {
			g.Error = err.Error()
			return g, nil
		}
		return g, err
	})
}

const hidden = "(hidden)"

var (
	settingName = regexp.MustCompile(`^[\w.-]+$`)
	// Apache RocketMQ also reports the settings of plug-ins, which config.Redact cannot know.
	secretName     = regexp.MustCompile(`(?i:key(id)?$|pass|pwd|jaas)|(^|[._-])(?i:[as]k)$|[AS][Kk]$`)
	unsafeFileName = regexp.MustCompile(`[^\w.-]|^\.`)
)

// withoutSecrets errs on the side of hiding, since a bundle leaves its owner's hands.
func withoutSecrets(settings map[string]string) map[string]string {
	shown := map[string]string{}
	for key, value := range settings {
		switch {
		case !settingName.MatchString(key):
			// This is not a key, but a later line of a value with line breaks, which Apache
			// RocketMQ does not escape. Leave the line out, since the value may be a secret.
		case value == "":
			shown[key] = ""
		case secretName.MatchString(key), strings.Contains(value, "="): // such as a URL with a token
			shown[key] = hidden
		default:
			shown[key] = config.Redact(key, value)
		}
	}
	return shown
}

// fileName keeps a name that a server has chosen within its directory of the archive.
func fileName(name string) string {
	return unsafeFileName.ReplaceAllString(name[:min(len(name), 200)], "_")
}

// add stores value as JSON, or notes err as the reason why the file is missing.
func (b *bundle) add(name string, value any, err error) {
	content, encodingErr := json.MarshalIndent(value, "", "  ")
	b.addFile(name, append(content, '\n'), cmp.Or(err, encodingErr))
}

func (b *bundle) addFile(name string, content []byte, err error) {
	if err != nil {
		b.problems = append(b.problems, name+": "+err.Error())
		return
	}
	w, err := b.archive.CreateHeader(&zip.FileHeader{Name: name, Method: zip.Deflate, Modified: time.Now()})
	if err == nil {
		_, err = w.Write(content)
	}
	b.err = cmp.Or(b.err, err)
}

// fetch uses no proxy and follows no redirect, so that the password reaches only the given address.
func (b *bundle) fetch(ctx context.Context, address string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, b.timeout)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil {
		return nil, err
	}
	security := b.Security()
	if user := security.Credentials; user.AccessKey != "" {
		request.SetBasicAuth(user.AccessKey, user.SecretKey)
	}
	transport := &http.Transport{DisableKeepAlives: true}
	if security.TLS != nil {
		transport.TLSClientConfig = security.TLS()
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	isNotReady := response.StatusCode == http.StatusServiceUnavailable && request.URL.Path == "/readyz"
	if response.StatusCode != http.StatusOK && !isNotReady {
		return nil, errors.New(response.Status)
	}
	b.reached = true
	return io.ReadAll(http.MaxBytesReader(nil, response.Body, pageBytesMax))
}
