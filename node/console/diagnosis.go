package console

import (
	"cmp"

	"peregrine/admin"
	"peregrine/internal/diagnosis"
)

// report is a diagnosis.Report whose arrays are bounded when another node has sent it.
type report struct {
	diagnosis.Report
	Traffic  array[diagnosis.Traffic] `json:"traffic"`
	Doubts   array[string]            `json:"doubts,omitempty"`
	Findings array[finding]           `json:"findings"`
}

type finding struct {
	diagnosis.Finding
	Subscriptions array[diagnosis.Subscription] `json:"subscriptions,omitempty"`
	problem
}

// problem is what a list says about a finding.
type problem struct {
	Title  string `json:"title"`
	Advice bool   `json:"advice"` // the group may be healthy nevertheless
}

func problemOf(f diagnosis.Finding) problem {
	return problem{cmp.Or(f.Heading, f.Cause.Title()), f.Cause.IsAdvice()}
}

func reportOf(from diagnosis.Report) report {
	r := report{Report: from, Traffic: from.Traffic, Doubts: from.Doubts, Findings: []finding{}}
	for _, f := range from.Findings {
		r.Findings = append(r.Findings, finding{f, f.Subscriptions, problemOf(f)})
	}
	return r
}

func (r report) plain() diagnosis.Report {
	plain := r.Report
	plain.Traffic = r.Traffic
	plain.Doubts = r.Doubts
	plain.Findings = nil
	for _, f := range r.Findings {
		f.Finding.Subscriptions = f.Subscriptions
		plain.Findings = append(plain.Findings, f.Finding)
	}
	return plain
}

var diagnosisView = view[report]{"diagnosis", func(l *local) (p part[report]) {
	group := l.query.Get("group")
	if !l.rights.group(group) {
		return p
	}
	if !l.view.IsMaster() {
		p.Problem = "no diagnosis, because this replica is a slave and only a master diagnoses groups"
		return p
	}
	if r, exists := l.view.Diagnose(group, l.rights.hides); exists {
		p.Items = []report{reportOf(r)}
	}
	return p
}}

// Diagnosis serves why a group does not keep up. Unlike the command, it does without the brokers
// that do not respond, and names them.
func Diagnosis(r *Request) (any, error) {
	parts, err := pageOfOne(r, "group", diagnosisView)
	if err != nil {
		return nil, err
	}
	var reports []diagnosis.Report
	for _, part := range parts.Items {
		reports = append(reports, part.plain())
	}
	merged := diagnosis.Merge(reports)
	summary := ""
	// Give the summary of a healthy group only if all brokers have responded. A missing broker
	// may have the problem.
	if len(merged.Findings) == 0 && len(parts.Notes) == 0 {
		summary = merged.Summary()
	}
	return struct {
		report
		Summary string   `json:"summary"`
		Notes   []string `json:"notes,omitempty"`
	}{reportOf(merged), summary, parts.Notes}, nil
}

// Stack serves the thread stacks of a member of a group.
func Stack(r *Request) (any, error) {
	if err := r.require("group", "member"); err != nil {
		return nil, err
	}
	group := r.query.Get("group")
	if err := admin.CheckName("group", group); err != nil {
		return nil, err
	}
	brokers, err := r.session.Brokers(r.Context())
	if err != nil {
		return nil, err
	}
	stack, err := r.session.MemberStack(r.Context(), brokers, group, r.query.Get("member"))
	return struct {
		Stack     string `json:"stack"`
		Truncated bool   `json:"truncated"`
	}{stack[:min(len(stack), stackBytesMax)], len(stack) > stackBytesMax}, err
}
