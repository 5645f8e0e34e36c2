package report

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"peregrine/bench/workload"
	"peregrine/internal/stagetime"
)

// StageLoad is how busy a part of the broker was that only one thread can be in.
type StageLoad struct {
	Title string
	Share float64
}

// Stage names an event loop, or a part of the broker that only one thread can be in. In JSON it is
// its kind followed by its ID, such as "loop0" or "sync".
type Stage struct {
	Kind stagetime.Kind
	ID   string // as in stagetime.BusyTime
}

// stageKinds is in the order of the report. In a title, %s is the ID.
var stageKinds = []struct {
	kind  stagetime.Kind
	title string
}{{stagetime.KindLoop, "event loop %s"}, {stagetime.KindAppend, "append lock%s"},
	{stagetime.KindReput, "reput reader%s"}, {stagetime.KindIndex, "indexer%s"}, {stagetime.KindSync, "sync%s (full batches)"},
	{stagetime.KindReplica, "stream to replica %s (full batches)"}}

// MarshalText implements encoding.TextMarshaler.
func (s Stage) MarshalText() ([]byte, error) { return []byte(string(s.Kind) + s.ID), nil }

// UnmarshalText implements encoding.TextUnmarshaler. An unknown stage is read as a kind without ID.
func (s *Stage) UnmarshalText(text []byte) error {
	*s = Stage{Kind: stagetime.Kind(text)}
	for _, known := range stageKinds {
		if id, isOfKind := strings.CutPrefix(string(text), string(known.kind)); isOfKind {
			*s = Stage{Kind: known.kind, ID: id}
		}
	}
	return nil
}

func (rep *Report) Busy() map[Stage]float64 { return cmp.Or(rep.BrokerCPU, &BrokerCPU{}).Busy }

// Stages returns the busiest event loop, followed by the other stages.
func (rep *Report) Stages() (all []StageLoad) {
	busy := rep.Busy()
	byID := slices.SortedFunc(maps.Keys(busy), func(a, b Stage) int { return cmp.Compare(a.ID, b.ID) })
	for _, known := range stageKinds {
		for _, stage := range byID {
			s := StageLoad{Title: fmt.Sprintf(known.title, stage.ID), Share: busy[stage]}
			switch {
			case stage.Kind != known.kind:
			case stage.Kind != stagetime.KindLoop || len(all) == 0:
				all = append(all, s)
			case s.Share > all[0].Share:
				all[0] = s
			}
		}
	}
	return all
}

// Fullest returns the stage that is nearest to its limit, or the zero value if the broker does not
// report its stages.
func (rep *Report) Fullest() (fullest StageLoad) {
	for _, s := range rep.Stages() {
		if s.Share > fullest.Share {
			fullest = s
		}
	}
	return fullest
}

func (s StageLoad) String() string {
	if s.Title == "" {
		return "-"
	}
	return s.Title + ": " + Percent(s.Share)
}

func Percent(share float64) string { return fmt.Sprintf("%.0f %%", 100*share) }

// Limit says what has kept a run from reaching its rate or its latency.
type Limit struct {
	Side   string `json:"side"` // "broker" or "generator"
	Reason string `json:"reason"`
}

// FindLimit explains a run that has missed its target.
func (rep *Report) FindLimit() *Limit {
	const fullShare = 0.85
	fullest, generator := rep.Fullest(), Percent(rep.GeneratorBusy)
	rejected := slices.IndexFunc(rep.Errors, func(e ErrorCount) bool { return e.Code > 0 })
	switch {
	case rejected >= 0:
		return &Limit{"broker", fmt.Sprintf("it has rejected requests with %s: %s", rep.Errors[rejected].Name, rep.Errors[rejected].Remark)}
	case rep.HaveSlowListeners && !rep.HasMissedRate:
		return &Limit{"generator", "its listeners take too long for this rate; raise consumers, or lower processing"}
	case rep.LagFailure != "" && rep.GeneratorBusy < fullShare:
		return &Limit{"generator", "it has sent its requests late, because it had to wait for a core; run it on a machine of its own"}
	case fullest.Share >= fullShare && rep.LagFailure == "" && fullest.Share >= rep.GeneratorBusy:
		return &Limit{"broker", fmt.Sprintf("its %s was busy for %s of the time", fullest.Title, Percent(fullest.Share))}
	case rep.GeneratorBusy >= fullShare:
		return &Limit{"generator", fmt.Sprintf("its busiest thread worked for %s of the time; raise --threads, --connections and "+
			"--pull-connections, or run it on a machine of its own", generator)}
	case rep.HaveConsumersLagged && !rep.HasMissedRate && fullest.Title != "":
		return &Limit{"generator", "its consumers wait for each response, and no stage of the broker was full; raise --pull-connections, " +
			"or consumers in a workload file"}
	case rep.StreamKind == workload.Ordered:
		return &Limit{"generator", "each producer of an ordered stream waits for its response; raise producers"}
	}
	return &Limit{"broker", fmt.Sprintf("the generator worked for only %s of the time, and otherwise waited for responses; "+
		"check the broker's disk and cores, and the network", generator)}
}

func (l *Limit) String() string { return fmt.Sprintf("the %s was the limit: %s", l.Side, l.Reason) }
