package main

import (
	"cmp"
	"slices"
)

// growthResults contains everything that the command growth has measured.
type growthResults struct {
	points   []point // the points of each series are in the order of their sizes
	writes   []writeCost
	warnings []string
}

// of returns the points of one series.
func (r *growthResults) of(s *series) []point {
	return slices.DeleteFunc(slices.Clone(r.points), func(p point) bool { return p.series != s })
}

// point is the measurement of a series at one size.
type point struct {
	series    *series
	size      int
	placement placement // before the first load; zero unless the work is sharded
	levels    []level
}

// clientCounts returns the numbers of clients to try.
func (p point) clientCounts() []int {
	if p.series.oneLink {
		return p.series.clients
	}
	var counts []int
	for _, perLink := range p.series.clients {
		counts = append(counts, perLink*p.size)
	}
	return counts
}

// best returns the level with the highest median rate. Any fixed number of clients could be too
// few or too many for the smallest size, which would inflate the factors of the others.
func (p point) best() level {
	return slices.MaxFunc(p.levels, func(a, b level) int { return cmp.Compare(a.median("rate"), b.median("rate")) })
}

func (p point) rate() float64 { return p.best().median("rate") }

// level holds the runs of a load with one number of clients.
type level struct {
	clients int
	runs    []figures
}

func (l level) sample(figure string) sample {
	var s sample
	for _, run := range l.runs {
		s = append(s, run[figure])
	}
	return s
}

func (l level) median(figure string) float64 { return l.sample(figure).median() }

// writeCost is the measurement of puts to a single range.
type writeCost struct {
	policy policy
	level
}
