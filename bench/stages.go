package bench

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"peregrine/internal/stagetime"
)

// stageLoad is how busy a part of the broker was that only one thread can be in.
type stageLoad struct {
	title string
	share float64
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

func (rep *Report) busy() map[Stage]float64 { return cmp.Or(rep.BrokerCPU, &BrokerCPU{}).Busy }

// stages returns the busiest event loop, followed by the other stages.
func (rep *Report) stages() (all []stageLoad) {
	busy := rep.busy()
	byID := slices.SortedFunc(maps.Keys(busy), func(a, b Stage) int { return cmp.Compare(a.ID, b.ID) })
	for _, known := range stageKinds {
		for _, stage := range byID {
			s := stageLoad{title: fmt.Sprintf(known.title, stage.ID), share: busy[stage]}
			switch {
			case stage.Kind != known.kind:
			case stage.Kind != stagetime.KindLoop || len(all) == 0:
				all = append(all, s)
			case s.share > all[0].share:
				all[0] = s
			}
		}
	}
	return all
}

// fullest returns the stage that is nearest to its limit, or the zero value if the broker does not
// report its stages.
func (rep *Report) fullest() (fullest stageLoad) {
	for _, s := range rep.stages() {
		if s.share > fullest.share {
			fullest = s
		}
	}
	return fullest
}

func (s stageLoad) String() string {
	if s.title == "" {
		return "-"
	}
	return s.title + ": " + percent(s.share)
}

func percent(share float64) string { return fmt.Sprintf("%.0f %%", 100*share) }

// Limit says what has kept a run from reaching its rate or its latency.
type Limit struct {
	Side   string `json:"side"` // "broker" or "generator"
	Reason string `json:"reason"`
}

// limit explains a run that has missed its target.
func (rep *Report) limit() *Limit {
	const fullShare = 0.85
	fullest, generator := rep.fullest(), percent(rep.GeneratorBusy)
	rejected := slices.IndexFunc(rep.Errors, func(e ErrorCount) bool { return e.Code > 0 })
	switch {
	case rejected >= 0:
		return &Limit{"broker", fmt.Sprintf("it has rejected requests with %s: %s", rep.Errors[rejected].Name, rep.Errors[rejected].Remark)}
	case rep.lagFailure != "" && rep.GeneratorBusy < fullShare:
		return &Limit{"generator", "it has sent its requests late, because it had to wait for a core; run it on a machine of its own"}
	case fullest.share >= fullShare && rep.lagFailure == "" && fullest.share >= rep.GeneratorBusy:
		return &Limit{"broker", fmt.Sprintf("its %s was busy for %s of the time", fullest.title, percent(fullest.share))}
	case rep.GeneratorBusy >= fullShare:
		return &Limit{"generator", fmt.Sprintf("its busiest thread worked for %s of the time; raise --threads, --connections and "+
			"--pull-connections, or run it on a machine of its own", generator)}
	case rep.haveConsumersLagged && !rep.hasMissedRate && fullest.title != "":
		return &Limit{"generator", "its consumers wait for each response, and no stage of the broker was full; raise --pull-connections"}
	case rep.isOrdered:
		return &Limit{"generator", "each producer of an ordered stream waits for its response; raise producers"}
	}
	return &Limit{"broker", fmt.Sprintf("the generator worked for only %s of the time, and otherwise waited for responses; "+
		"check the broker's disk and cores, and the network", generator)}
}

func (l *Limit) String() string { return fmt.Sprintf("the %s was the limit: %s", l.Side, l.Reason) }
