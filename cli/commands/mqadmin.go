package commands

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"peregrine/admin"
	"peregrine/internal/config"
	"peregrine/internal/exit"
	"peregrine/internal/sysio"
	"peregrine/internal/textfile"
	"peregrine/internal/tlsconfig"
	"peregrine/wire"
	"peregrine/wire/client"
)

// mqadmin is the state of one run of Mqadmin.
type mqadmin struct {
	app
	brokerAddr string // -b
}

// Mqadmin returns the commands of Apache RocketMQ's mqadmin that scripts use most. Their flags and
// output agree with org.apache.rocketmq.tools.command, but a failure has a non-zero exit code.
func Mqadmin() *cobra.Command {
	m := newMqadmin()
	cobra.EnableCaseInsensitive = true // as in MQAdminStartup
	root := &cobra.Command{Use: "mqadmin", Short: "The commands of Apache RocketMQ's mqadmin that scripts use most",
		Args: cobra.ArbitraryArgs, DisableFlagParsing: true, RunE: explainOtherCommand}
	m.addNamesrvFlag(root)
	root.AddCommand(m.clusterList(), m.updateBrokerConfig(), m.updateTopic(), m.deleteTopic(), m.topicList(), m.topicRoute(),
		m.topicStatus(), m.updateSubGroup(), m.deleteSubGroup(), m.consumerProgress(), m.brokerStatus(), m.getNamesrvConfig(),
		m.sendMessage(), m.resetOffsetByTime(), m.consumerConnection(), m.getBrokerConfig(), m.updateKvConfig(), m.updateStaticTopic())
	root.AddCommand(m.userCommands()...)
	root.AddCommand(m.aclCommands()...)
	return root
}

func newMqadmin() *mqadmin {
	m := new(mqadmin)
	m.timeout = 5 * time.Second
	m.warnsOfMissed = true
	m.completeSecurity = toolsSecurity
	// mqadmin has none of these flags. They are added to an unused flag set only so that their
	// environment variables are read.
	m.dialFlags.Add(pflag.NewFlagSet("", pflag.ContinueOnError))
	return m
}

func (m *mqadmin) addNamesrvFlag(root *cobra.Command) {
	root.PersistentFlags().StringVarP(&m.namesrv, "namesrvAddr", "n", config.Getenv("NAMESRV_ADDR"),
		"name servers, a `LIST` separated by ;")
}

// replacements maps peregrine's commands to those of mqadmin that they replace.
var replacements = map[string]string{
	"acl grant":         "copyAcl updateAclConfig",
	"bench send":        "checkMsgSendRT clusterRT sendMsgStatus",
	"cluster drain":     "wipeWritePerm",
	"cluster replicas":  "haStatus getBrokerEpoch",
	"cluster status":    "exportMetrics",
	"config get":        "exportConfigs",
	"consume":           "consumeMessage printMsg printMsgByQueue",
	"controller --help": "cleanBrokerMetadata",
	"controller elect":  "electMaster",
	"controller status": "getSyncStateSet getControllerMetaData",
	"dump":              "queryCq dumpCompactionLog exportMetadata",
	"group create":      "updateSubGroupList",
	"group describe":    "getConsumerConfig",
	"group list":        "brokerConsumeStats",
	"group members":     "consumerStatus",
	"group seek":        "skipAccumulatedMessage cloneGroupOffset",
	"lite describe":     "getLiteTopicInfo getLiteClientInfo",
	"lite lag":          "getLiteGroupInfo",
	"lite parent":       "getParentTopicInfo getBrokerLiteInfo",
	"message id":        "queryMsgById queryMsgByUniqueKey",
	"message key":       "queryMsgByKey queryMsgTraceById",
	"message offset":    "queryMsgByOffset",
	"top":               "statsAll startMonitoring",
	"topic create":      "updateTopicList",
	"topic describe":    "topicClusterList",
	"topic update":      "updateTopicPerm",
	"user create":       "copyUser",
}

func explainOtherCommand(cmd *cobra.Command, args []string) error {
	if len(args) == 0 || args[0] == "-h" || args[0] == "--help" {
		return cmd.Help()
	}
	remedy := `see "mqadmin help" and "peregrine help", or run Apache's mqadmin against this cluster`
	for ours, theirs := range replacements {
		if slices.Contains(strings.Fields(strings.ToLower(theirs)), strings.ToLower(args[0])) {
			remedy = `use "peregrine ` + ours + `"`
		}
	}
	return exit.With(exit.Usage, fmt.Errorf("this mqadmin has no command %q; %s", args[0], remedy))
}

// toolsSecurity adds the user in conf/tools.yml and the TLS that the JVM's options ask for, unless
// peregrine's own variables have given them.
func toolsSecurity(s *client.Security) (err error) {
	if s.TLS == nil && strings.EqualFold(config.JavaProperties(os.Getenv)["tls.enable"].Value, "true") {
		s.TLS, err = toolsTLS()
		if err != nil {
			return err
		}
	}
	home := config.Getenv("ROCKETMQ_HOME")
	if home == "" || s.Credentials.AccessKey != "" {
		return nil
	}
	path := filepath.Join(home, "conf", "tools.yml")
	data, err := textfile.Read(path)
	if err != nil {
		return sysio.IgnoreMissing(err)
	}
	var user struct {
		AccessKey string         `yaml:"accessKey"`
		SecretKey string         `yaml:"secretKey"`
		Others    map[string]any `yaml:",inline"` // Apache's tool ignores them too
	}
	if err := textfile.UnmarshalYAML(data, &user, true); err != nil {
		return fmt.Errorf("%s is invalid: %w; expected YAML with accessKey and secretKey", path, err)
	}
	s.Credentials.AccessKey = user.AccessKey
	s.Credentials.SecretKey = user.SecretKey
	return nil
}

func toolsTLS() (func() *tls.Config, error) {
	cfg, _, _, err := config.LoadNamesrv("", []string{"tls.server.mode=disabled"}, os.ReadFile)
	if err != nil {
		return nil, err
	}
	return tlsconfig.Outgoing(&cfg.TLSConfig, slog.New(slog.DiscardHandler))
}

// sub returns a command without arguments, and its flags.
func (m *mqadmin) sub(name, short string, run func(context.Context) error) (*cobra.Command, *pflag.FlagSet) {
	cmd := m.command(name, short, func(ctx context.Context, _ []string) error { return run(ctx) })
	// Apache trims values, on which scripts with CRLF line endings rely. An empty value usually
	// comes from an unset variable, and would widen a deletion from one resource or cluster to all.
	cmd.PreRunE = func(*cobra.Command, []string) (err error) {
		cmd.Flags().Visit(func(f *pflag.Flag) {
			if f.Value.Type() != "string" {
				return
			}
			_ = f.Value.Set(strings.TrimSpace(f.Value.String())) // cannot fail for a string
			if f.Value.String() == "" && !slices.Contains([]string{"value", "attributes", "sourceIp", "filter"}, f.Name) {
				err = fmt.Errorf("--%s is empty", f.Name)
			}
		})
		return err
	}
	return cmd, cmd.Flags()
}

// onBrokers is sub for a command that needs -b or -c.
func (m *mqadmin) onBrokers(name, short string, run func(context.Context) error) (*cobra.Command, *pflag.FlagSet) {
	cmd, flags := m.sub(name, short, run)
	flags.StringVarP(&m.brokerAddr, "brokerAddr", "b", "", "use the broker at this `ADDRESS`")
	flags.StringVarP(&m.onlyCluster, "clusterName", "c", "", "use the brokers of this `CLUSTER`")
	cmd.MarkFlagsOneRequired("brokerAddr", "clusterName")
	return cmd, flags
}

// brokerChoice selects among the brokers of a cluster.
type brokerChoice int

const (
	onlyMasters brokerChoice = iota
	allReplicas
	withUserTables // those with their own table of users
)

// targets returns the broker of -b, or else those of -c. There is at least one.
func (m *mqadmin) targets(ctx context.Context, choice brokerChoice) ([]admin.Server, error) {
	if m.brokerAddr != "" {
		return []admin.Server{{Name: m.brokerAddr, Addr: m.brokerAddr, Unnamed: true}}, nil
	}
	brokers, err := m.Registered(ctx)
	switch {
	case err != nil:
		return nil, err
	case choice == onlyMasters:
		brokers = admin.MastersOf(brokers)
	case choice == withUserTables:
		brokers, err = m.WithOwnUsers(ctx, brokers)
	}
	if err == nil && len(brokers) == 0 {
		err = fmt.Errorf(`cluster %s has no master; see "mqadmin clusterList"`, m.onlyCluster)
	}
	return brokers, err
}

// targetsOfChange is targets for a change. With -b, the other brokers do not matter.
func (m *mqadmin) targetsOfChange(ctx context.Context, choice brokerChoice, intent admin.Intent) ([]admin.Server, error) {
	if m.brokerAddr == "" {
		if err := m.Begin(ctx, intent); err != nil {
			return nil, err
		}
	}
	return m.targets(ctx, choice)
}

// send sends a request to each target, and after each prints success with the broker's address.
func (m *mqadmin) send(ctx context.Context, choice brokerChoice, r client.Request, success string) error {
	intent := admin.ViaCatalog
	if r.Code == wire.RequestUpdateBrokerConfig || r.Code == wire.RequestDeleteSubscriptionGroup {
		intent = admin.OnEachBroker // these requests of mqadmin apply only to the broker name that gets them
	}
	brokers, err := m.targetsOfChange(ctx, choice, intent)
	if err != nil {
		return err
	}
	return m.Change(brokers, func(b admin.Server) error {
		_, err := m.Call(ctx, b, r.Code, r.Header, r.Body)
		if err == nil {
			m.out.Line(success, b.Addr)
		}
		return err
	})
}

func requiring(cmd *cobra.Command, flags ...string) *cobra.Command {
	for _, name := range flags {
		_ = cmd.MarkFlagRequired(name) // fails only for an undefined flag
	}
	return cmd
}

// boolWord is a flag that takes true or false as a word of its own. It is a pflag.Value.
type boolWord bool

func (b *boolWord) String() string { return strconv.FormatBool(bool(*b)) }
func (b *boolWord) Type() string   { return "true|false" }

func (b *boolWord) Set(text string) error {
	text = strings.ToLower(strings.TrimSpace(text))
	if text != "true" && text != "false" {
		return errors.New("expected true or false")
	}
	*b = text == "true"
	return nil
}

// parseAttributes reads "+a=b,-c" as AttributeParser does. The keys keep their sign.
func parseAttributes(text string) (map[string]string, error) {
	changes := map[string]string{}
	for _, item := range commaList(text) {
		key, value, sets := strings.Cut(item, "=")
		_, repeated := changes[key]
		sign := byte('-')
		if sets {
			sign = '+'
		}
		if repeated || item[0] != sign {
			return nil, admin.Usagef("invalid attribute %q: expected +KEY=VALUE or -KEY, once for each key", item)
		}
		changes[key] = value
	}
	return changes, nil
}

func commaList(text string) (list []string) {
	for item := range strings.SplitSeq(text, ",") {
		if item = strings.TrimSpace(item); item != "" {
			list = append(list, item)
		}
	}
	return list
}

// javaMap formats a map as Java's toString does, by key.
func javaMap[K cmp.Ordered](m map[K]string) string {
	var list []string
	for _, key := range slices.Sorted(maps.Keys(m)) {
		list = append(list, fmt.Sprintf("%v=%s", key, m[key]))
	}
	return "{" + strings.Join(list, ", ") + "}"
}

// javaList formats a list as Java's toString does.
func javaList[T any](items []T) string {
	if items == nil {
		return "null"
	}
	var list []string
	for _, item := range items {
		list = append(list, fmt.Sprint(item))
	}
	return "[" + strings.Join(list, ", ") + "]"
}
