package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
)

// figures are the results of a measurement, by name. Times are in seconds, memory in bytes, and
// shares between 0 and 1.
type figures map[string]float64

// measure is one measurement of one system.
type measure struct {
	system system
	name   string // unique among the measures of its system in a phase
	run    func(ctx context.Context, b *bench, c *cluster) (figures, error)
}

func (m *measure) String() string { return fmt.Sprintf("%s: %s", m.system, m.name) }

// phase is a group of measurements on one cluster of each system. The systems take turns, as
// often as the user asks, and get new data each time. So if the machine becomes slower or
// faster, all systems are affected.
type phase struct {
	name     string
	once     bool // it repeats itself, so the phase runs once
	measures []*measure
}

// ref refers to a figure of a measure. The zero ref refers to none.
type ref struct {
	m      *measure
	figure string
}

// row is a line of the table.
type row struct {
	workload string // name for the flag -only
	title    string
	unit     unit
	ours     ref
	theirs   ref // may refer to none
	target   target
}

// plan lists everything that can be measured, in order.
type plan struct {
	phases []phase
	rows   []row
}

// workloads returns the names for the flag -only, in order.
func (p *plan) workloads() []string {
	var names []string
	for _, r := range p.rows {
		if !slices.Contains(names, r.workload) {
			names = append(names, r.workload)
		}
	}
	return names
}

// only returns a plan with the rows of some workloads and the measures that they need.
func (p *plan) only(workloads []string) (*plan, error) {
	if len(workloads) == 0 {
		return p, nil
	}
	known := p.workloads()
	for _, w := range workloads {
		if !slices.Contains(known, w) {
			return nil, fmt.Errorf("there is no workload %q; there are %s", w, strings.Join(known, ", "))
		}
	}
	left := &plan{}
	needed := make(map[*measure]bool)
	for _, r := range p.rows {
		if slices.Contains(workloads, r.workload) {
			left.rows = append(left.rows, r)
			needed[r.ours.m], needed[r.theirs.m] = true, true
		}
	}
	for _, ph := range p.phases {
		ph.measures = slices.DeleteFunc(slices.Clone(ph.measures), func(m *measure) bool { return !needed[m] })
		if len(ph.measures) > 0 {
			left.phases = append(left.phases, ph)
		}
	}
	return left, nil
}

// againstEarlier returns a plan that compares Almanac with an earlier build of itself alone. No
// change may cost more than 3 %. Both run at once and get the same load, so where the plan compares
// rates, this one compares processor time.
func (p *plan) againstEarlier() *plan {
	before := make(map[*measure]*measure)
	out := &plan{}
	for _, ph := range p.phases {
		own := ph.of(almanac)
		ph.measures = nil
		for _, m := range own {
			twin := *m
			twin.system = earlier
			before[m] = ph.add(twin)
			ph.measures = append(ph.measures, m)
		}
		out.phases = append(out.phases, ph)
	}
	seen := make(map[ref]bool)
	for _, r := range p.rows {
		if r.ours.figure == "rate" {
			r.ours.figure, r.unit, r.title = "cpu", seconds, "server CPU: "+r.title
		}
		if r.workload == "cpu" || seen[r.ours] {
			continue // another row has it, or compares it with another system
		}
		seen[r.ours] = true
		switch r.theirs = (ref{before[r.ours.m], r.ours.figure}); r.unit {
		case perSecond:
			r.target = ratioAtLeast(0.97)
		case seconds:
			r.target = ratioAtMost(1.03)
		default:
			r.target = noTarget
		}
		out.rows = append(out.rows, r)
	}
	return out
}

// systems returns the systems of a phase. Those to compare with come first.
func (ph phase) systems() []system {
	var list []system
	for _, s := range []system{etcd, nats, byGRPC, byHTTP, earlier, almanac} {
		if len(ph.of(s)) > 0 {
			list = append(list, s)
		}
	}
	return list
}

// of returns the measures of one system.
func (ph phase) of(s system) []*measure {
	return slices.DeleteFunc(slices.Clone(ph.measures), func(m *measure) bool { return m.system != s })
}

// add adds a measure to the phase and returns it.
func (ph *phase) add(m measure) *measure {
	ph.measures = append(ph.measures, &m)
	return &m
}
