package differential

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
)

// Case names one variation of one request, such as {"pull", "queueId", "absent"}.
type Case struct{ Request, Field, Change string }

func (c Case) String() string { return c.Request + ": " + c.Field + ": " + c.Change }

// Every request also has these two cases, with an empty Field.
const (
	unvaried = "unvaried"
	notSent  = "not sent" // shows what the observations are if the request has no effect
)

// served is the Code of a successful response, in either protocol.
const served = "served"

// Outcome is what a broker has done with a request.
type Outcome struct {
	Code   string // served, or else the response code or the reason why there was none
	Effect string // what was delivered and stored; empty if the request was refused
	Remark string // of a rejection; it is neither recorded nor compared
}

func (o Outcome) String() string { return strings.TrimSpace(o.Code + " " + o.Effect + o.Remark) }

func (o Outcome) equals(other Outcome) bool { return o.Code == other.Code && o.Effect == other.Effect }

// Outcomes has the outcome of each case on one broker.
type Outcomes map[Case]Outcome

func (o Outcomes) cases() []Case {
	return slices.SortedFunc(maps.Keys(o), func(a, b Case) int {
		return cmp.Or(cmp.Compare(a.Request, b.Request), cmp.Compare(a.Field, b.Field), cmp.Compare(a.Change, b.Change))
	})
}

// Format returns the text of testdata/apache.txt. For each request it lists the distinct outcomes,
// and below each outcome the fields with the changes that lead to it:
//
//	pull
//		served | first third
//			queueId: as a number, wrong
func (o Outcomes) Format() string {
	type changesByField = map[string][]string
	requests := map[string]map[string]changesByField{}
	for _, c := range o.cases() {
		outcome := strings.TrimSuffix(o[c].Code+" | "+o[c].Effect, " | ")
		if requests[c.Request] == nil {
			requests[c.Request] = map[string]changesByField{}
		}
		if requests[c.Request][outcome] == nil {
			requests[c.Request][outcome] = changesByField{}
		}
		fields := requests[c.Request][outcome]
		fields[c.Field] = append(fields[c.Field], c.Change)
	}
	var text strings.Builder
	for _, name := range slices.Sorted(maps.Keys(requests)) {
		fmt.Fprintln(&text, name)
		for _, outcome := range slices.Sorted(maps.Keys(requests[name])) {
			fmt.Fprintf(&text, "\t%s\n", outcome)
			fields := requests[name][outcome]
			for _, field := range slices.Sorted(maps.Keys(fields)) {
				fmt.Fprintf(&text, "\t\t%s: %s\n", field, strings.Join(fields[field], ", "))
			}
		}
	}
	return text.String()
}

// Parse reads the result of Format.
func Parse(text string) Outcomes {
	all := Outcomes{}
	var name string
	var outcome Outcome
	for line := range strings.Lines(text) {
		content := strings.TrimSpace(line)
		switch {
		case strings.HasPrefix(line, "\t\t"):
			field, changes, _ := strings.Cut(content, ": ")
			for change := range strings.SplitSeq(changes, ", ") {
				all[Case{name, field, change}] = outcome
			}
		case strings.HasPrefix(line, "\t"):
			outcome.Code, outcome.Effect, _ = strings.Cut(content, " | ")
		default:
			name = content
		}
	}
	return all
}

// Difference is a case in which peregrine serves a client worse than it should.
type Difference struct {
	Case
	Want, Got Outcome
}

// Compare returns the cases that Apache RocketMQ serves, and that peregrine refuses or serves with
// another effect. The error says that the two have not run the same cases.
//
// Two kinds of case are no difference. In the first, Apache reports a success but does nothing. In
// the second, peregrine does exactly what it does for the valid request, which is what the client
// meant.
//
// Apache RocketMQ 5.3.3 accepts the names in a JSON body in any case, and 5.5.0 no longer does.
// Clients depend on the former, so those cases must have the outcome of the valid request.
func Compare(apache, ours Outcomes) ([]Difference, error) {
	if !slices.Equal(apache.cases(), ours.cases()) {
		return nil, fmt.Errorf("the %d recorded cases are not the %d cases that were run", len(apache), len(ours))
	}
	var differences []Difference
	for _, c := range apache.cases() {
		want, got := apache[c], ours[c]
		valid := apache[Case{c.Request, "", unvaried}]
		if strings.HasPrefix(c.Field, bodyField) && strings.HasPrefix(c.Change, "name") {
			want = valid
		}
		hasEffect := want.Effect != apache[Case{c.Request, "", notSent}].Effect
		isCompared := c.Field == "" || (want.Code == served && (hasEffect || want.equals(valid)))
		isAsMeant := c.Field != "" && got.equals(valid)
		if isCompared && !got.equals(want) && !isAsMeant {
			differences = append(differences, Difference{c, want, got})
		}
	}
	return differences, nil
}
