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

// phase is a group of measures that share one cluster per system. Runs alternate between the
// systems, -repeat times, each time with a new cluster. A drift in the machine's speed therefore
// affects all systems alike.
type phase struct {
	name string
	once bool // ignore -repeat and run the phase only once
	// together is set if the systems run at the same time and the same rate, so that background
	// load on the machine affects them equally. They are then compared by CPU time.
	together bool
	// alternate is set if the builds that -against compares must also run one after the other,
	// because each needs the whole machine.
	alternate bool
	measures  []*measure
}

// ref identifies one figure of a measure. The zero ref means no figure.
type ref struct {
	m      *measure
	figure string
}

// row is a line of the table.
type row struct {
	workload string // name that selects the row with -only
	title    string
	unit     unit
	ours     ref
	theirs   ref // zero if there is nothing to compare with
	target   target
}

// plan lists everything that can be measured, in order.
type plan struct {
	phases []phase
	rows   []row
}

// workloads returns the names that -only accepts, in table order.
func (p *plan) workloads() []string {
	var names []string
	for _, r := range p.rows {
		if !slices.Contains(names, r.workload) {
			names = append(names, r.workload)
		}
	}
	return names
}

// only returns a plan that is reduced to the rows of the given workloads and the measures that
// those rows need.
func (p *plan) only(workloads []string) (*plan, error) {
	if len(workloads) == 0 {
		return p, nil
	}
	known := p.workloads()
	for _, w := range workloads {
		if !slices.Contains(known, w) {
			return nil, fmt.Errorf("unknown workload %q; valid workloads are %s", w, strings.Join(known, ", "))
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

// againstEarlier returns a plan that compares Almanac only with an earlier build of itself. The
// target is a regression of at most 3 %. Both builds run concurrently at the same fixed rate, so
// rows that normally compare throughput compare CPU time per operation instead.
func (p *plan) againstEarlier() *plan {
	before := make(map[*measure]*measure)
	out := &plan{}
	for _, ph := range p.phases {
		if ph.together { // it already compares two variants of this build
			continue
		}
		own := ph.of(almanac)
		ph.measures, ph.together = nil, !ph.alternate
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
		if r.workload == "cpu" || seen[r.ours] || before[r.ours.m] == nil {
			continue // another row already covers this figure, or it is about a variant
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

// systems returns the systems that a phase measures. Almanac comes last.
func (ph phase) systems() []system {
	var list []system
	for _, s := range []system{
		etcd, nats, river, oneCronosDB, cronosDB, external,
		byGRPC, byHTTP, sampled, allSampled, deadCollector, withAccess, withLimits, packing,
		moreMemory, oneNode, fiveNodes, hundredNodes, earlier, almanac,
	} {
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
