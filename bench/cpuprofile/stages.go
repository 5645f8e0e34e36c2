package cpuprofile

import (
	"cmp"
	"slices"
	"strings"
)

// Stage is a part of the broker's work that an operator can act on.
type Stage struct {
	Name string `json:"name"`
	Hint string `json:"hint"` // what lowers its cost

	// functions has the beginnings of full function names, separated by spaces. A name that begins
	// with a slash is in the module peregrine.
	functions string
}

// StageCost is the CPU time of a stage, with the system calls that the stage makes.
type StageCost struct {
	*Stage
	Share float64 `json:"share"` // of Profile.Sampled, 0 to 1
}

const commitLog = "/store/commitlog.(*CommitLog)."

// stages decides where a sample counts: for the innermost function of its stack that is listed
// here. Code that several stages use, such as that for system calls, properties and hashes, is not
// listed. If two stages list a function, the earlier stage has it.
var stages = []*Stage{
	{"sockets", "send in batches, and pull more messages at once", "/netio. github.com/panjf2000/gnet/"},
	{"TLS", "send in batches, and keep connections open", "crypto/tls."},
	{"access control", "send in batches", "/broker/tables/acl."},
	{"filters", "filter by tag instead of SQL92", "/broker/filter."},
	{"sync", "use a disk that syncs faster, or ASYNC_FLUSH", "/flush. " + commitLog + "Sync " + commitLog + "StartSync " +
		commitLog + "PollSync " + commitLog + "WriteBack"},
	{"append", "send smaller messages, or compress them", "/broker/produce. /broker/idempotence. /store.(*Store).Append " +
		commitLog + "Append /store/commitlog.(*prewriter) /store/commitlog.(*prefaulter) /store/commitlog.(*allocator)"},
	{"index", "use fewer keys, or set messageIndexEnable=false", "/store/index. /dispatch.(*Indexer)"},
	{"queues", "use fewer queues", "/dispatch. /store/consumequeue.(*Table).Flush /store/consumequeue.(*flushPass)"},
	{"delivery", "pull more messages at once; POP costs more than pulls", "/broker/fetch. /broker/pop. /broker/longpoll. /broker/lite. " +
		"/broker/redelivery. /broker/tables/offsets."},
	{"timers", "delay fewer messages", "/broker/timer. /broker/delay."},
	{"transactions", "use fewer transactions", "/broker/transaction."},
	{"replication", "use fewer replicas", "/broker/replica/ /node/controller github.com/hashicorp/raft"},
	{"requests", "send in batches; gRPC costs more than Remoting", "/broker/front/ /netio/h2."},
	{"retention and the tier", "use larger log files", "/store.(*cleaner) /store/moved. /store/tiered /store/compaction."},
	{"garbage collector", "give the broker more memory", "runtime.gcBgMarkWorker runtime.gcAssistAlloc runtime.bgsweep " +
		"runtime.bgscavenge runtime.gcStart runtime._GC"},
	{"Go's scheduler", "falls for each message as the rate rises", "runtime.mcall runtime.schedule runtime.mstart runtime.sysmon"},
	{"monitoring", "includes this profile", "runtime/pprof. net/http. /perf. /broker/monitor. /internal/stalls. /node/console."},
}

var other = &Stage{Name: "other", Hint: "see the flame graph, which --profile DIR writes"}

// stageOfFunction returns nil for a function that is not listed.
func stageOfFunction(name string) *Stage {
	name = strings.TrimPrefix(name, "peregrine")
	for _, s := range stages {
		for prefix := range strings.FieldsSeq(s.functions) {
			if strings.HasPrefix(name, prefix) {
				return s
			}
		}
	}
	return nil
}

func stageOf(stack []stackFrame) *Stage {
	for _, f := range stack {
		if f.stage != nil {
			return f.stage
		}
	}
	return other
}

func stageCosts(byStage map[*Stage]float64, total float64) (all []StageCost) {
	for s, ns := range byStage {
		all = append(all, StageCost{s, ns / total})
	}
	slices.SortFunc(all, func(a, b StageCost) int { return cmp.Or(cmp.Compare(b.Share, a.Share), cmp.Compare(a.Name, b.Name)) })
	return all
}
