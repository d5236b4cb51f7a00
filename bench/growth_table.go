package main

import (
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"
)

// growthHeading describes the source, the machine and the method of a run.
func growthHeading(o origin, s settings) string {
	var b strings.Builder
	commit := o.Commit
	if o.Dirty {
		commit += " with uncommitted changes"
	}
	fmt.Fprintf(&b, "Commit %s, %s.\n", commit, o.Date.Format(time.RFC3339))
	fmt.Fprintf(&b, "%d cores (%s), %s, %s.\n", o.Cores, o.CPU, o.Kernel, o.Go)
	fmt.Fprintln(&b, capsSentence())
	fmt.Fprintf(&b, "Median of %d; each load measured for %s after %s of warm-up.\n", s.repeat, s.duration, s.warmup)
	return b.String()
}

func capsSentence() string {
	return fmt.Sprintf("Each node's link is capped at %d Mbit/s. Values and payloads have %d kB.",
		linkBitsPerSecond/1_000_000, cappedValueSize/1000)
}

func (r *growthResults) markdown() string {
	var rates, details, writes [][]string
	for _, s := range allSeries {
		points := r.of(s)
		for _, p := range points {
			rates = append(rates, p.rateRow(points[0]))
			details = append(details, p.detailRow())
		}
	}
	for _, w := range r.writes {
		writes = append(writes, w.row())
	}
	var b strings.Builder
	fmt.Fprintln(&b, "Jobs double these times.")
	writeTable(&b, rates, "work", "nodes or replicas", "best median", "factor", "target", "met")
	writeTable(&b, details, "work", "nodes or replicas", "clients: median", "busiest link", "sent per operation",
		"cores", "leaders", "replicas")
	writeTable(&b, writes, "protocol of one range", "replicas", "puts", "busiest node sends per put",
		"busiest node receives per put", "all nodes send per put")
	r.writeWarnings(&b)
	return b.String()
}

func (r *growthResults) writeWarnings(b *strings.Builder) {
	for _, warning := range r.warnings {
		fmt.Fprintf(b, "\n%s\n", warning)
	}
}

// rateRow compares a point with the smallest size of its series.
func (p point) rateRow(smallest point) []string {
	factor := p.rate() / smallest.rate()
	var goal, met string
	if limit, ok := p.series.targets[p.size]; ok {
		goal = ratioAtLeast(limit).write(perSecond)
		met = "yes"
		if factor < limit {
			met = "**no**"
		}
	}
	return []string{
		p.series.String(), strconv.Itoa(p.size), newValue(p.best().sample("rate")).write(perSecond),
		fmt.Sprintf("%.2f×", factor), goal, met,
	}
}

// detailRow has the figures that explain a point's rate.
func (p point) detailRow() []string {
	var medians []string
	for _, l := range p.levels {
		medians = append(medians, fmt.Sprintf("%d: %s", l.clients, perSecond.write(l.median("rate"))))
	}
	best := p.best()
	return []string{
		p.series.String(), strconv.Itoa(p.size), strings.Join(medians, ", "),
		share.write(best.median("link")), kilobytes(best.median("all sent")), fmt.Sprintf("%.2f", best.median("cores")),
		joinCounts(p.placement.leaders), joinCounts(p.placement.replicas),
	}
}

func (w writeCost) row() []string {
	return []string{
		w.policy.protocol, fmt.Sprint(w.policy.replicas), perSecond.write(w.median("rate")),
		kilobytes(w.median("sent")), kilobytes(w.median("received")), kilobytes(w.median("all sent")),
	}
}

// writeTable writes a Markdown table, unless it has no rows.
func writeTable(b *strings.Builder, rows [][]string, heading ...string) {
	if len(rows) == 0 {
		return
	}
	rule := slices.Repeat([]string{"---"}, len(heading))
	b.WriteString("\n")
	for _, cells := range append([][]string{heading, rule}, rows...) {
		fmt.Fprintf(b, "| %s |\n", strings.Join(cells, " | "))
	}
}

func kilobytes(bytes float64) string { return fmt.Sprintf("%.1f kB", bytes/1000) }

func joinCounts(counts []int) string {
	var words []string
	for _, n := range counts {
		words = append(words, strconv.Itoa(n))
	}
	return strings.Join(words, ", ")
}
