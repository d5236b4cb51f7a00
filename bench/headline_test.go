package main

import (
	"context"
	"io"
	"os"
	"slices"
	"strings"
	"testing"
)

func TestParseHeadlineRejectsBadFlags(t *testing.T) {
	for _, bad := range []string{"-repeat 0", "-duration 0s", "-warmup -1s", "put", "-cronosdb " + t.TempDir()} {
		if _, err := parseHeadline(strings.Fields(bad), io.Discard); err == nil {
			t.Errorf("%s is no error", bad)
		}
	}
}

// A phase skips the measures of a system that it does not know.
func TestHeadlineRunsEveryMeasureOfItsRows(t *testing.T) {
	h := newHeadline(true)
	var run []*measure
	for _, ph := range h.phases {
		for _, s := range ph.systems() {
			run = append(run, ph.of(s)...)
		}
	}
	for _, r := range h.rows {
		for _, m := range []*measure{r.ours.m, r.theirs.m} {
			if m != nil && !slices.Contains(run, m) {
				t.Errorf("the row %q needs %s, which does not run", r.title, m)
			}
		}
	}
}

func TestHeadlineTableShowsMediansAndFailures(t *testing.T) {
	h := newHeadline(false)
	table := h.table(map[ref]sample{
		h.rows[0].ours:   {14_949, 9_000, 20_000},
		h.rows[0].theirs: {7_474.5},
		h.rows[1].ours:   {920},
	})
	for _, want := range []string{
		"| puts through Almanac's Go client | 64 | 3 | 14,900/s | etcd: 7,470/s | 2.00 |\n",
		"| puts through etcd's client | 64 | 3 | 920/s | etcd: failed |  |\n",
	} {
		if !strings.Contains(table, want) {
			t.Errorf("the table lacks %q:%s", want, table)
		}
	}
	if strings.Contains(table, "CronosDB") {
		t.Errorf("the table has CronosDB without its programs:%s", table)
	}
}

func TestEarlyOrMissingEventsFailTheHeadline(t *testing.T) {
	for name, wantError := range map[string]bool{"p99": false, "early": true, "missing": true} {
		m := failIfEarlyOrMissing(measure{run: func(context.Context, *bench, *cluster) (figures, error) {
			return figures{name: 1}, nil
		}})
		if _, err := m.run(t.Context(), nil, nil); (err != nil) != wantError {
			t.Errorf("with the figure %q, the error is %v", name, err)
		}
	}
}

func TestCronosReportMustCountAllEvents(t *testing.T) {
	const report = "Total Published:    900\nTotal Errors: 0\nThroughput:         450 events/sec\n"
	if rate, err := parseCronosReport(report, 900); err != nil || rate != 450 {
		t.Errorf("got %v, %v", rate, err)
	}
	if _, err := parseCronosReport(report, 1000); err == nil {
		t.Error("lost events are no error")
	}
	if _, err := parseCronosReport("", 900); err == nil {
		t.Error("an empty report is no error")
	}
}

func TestThroughputReportMustHaveOnlyValidTrials(t *testing.T) {
	const trial = `{"accounted_events_per_second":450,"valid":true}`
	if rate, err := parseThroughputReport([]byte("[" + trial + "]")); err != nil || rate != 450 {
		t.Errorf("got %v, %v", rate, err)
	}
	for _, bad := range []string{"[]", "[" + trial + `,{"valid":false}]`} {
		if _, err := parseThroughputReport([]byte(bad)); err == nil {
			t.Errorf("%s is no error", bad)
		}
	}
}

func TestOverloadFiguresCompareHighestLoadWithLowest(t *testing.T) {
	r := &growthResults{points: []point{
		{series: oneClientPuts, size: 1, levels: []level{levelWithRates(16, 100)}},
		{series: oneClientPuts, size: 30, levels: []level{levelWithRates(480, 75)}},
		{series: etcdOwnPuts, size: 1, levels: []level{levelWithRates(8, 60)}}, // the run has failed here
	}}
	if got := r.overloadFigures(); got != `{"Almanac":0.75}` {
		t.Errorf("got %s", got)
	}
}

// tableIn returns the lines of the table of main results in a text.
func tableIn(text string) []string {
	_, rest, _ := strings.Cut(text, "\n| workload | callers | nodes |")
	table, _, _ := strings.Cut(rest, "\n\n")
	return strings.Split(strings.TrimSpace(table), "\n")
}

func TestPagesShowTheRowsOfTheHeadline(t *testing.T) {
	var pages [][]string
	for _, name := range []string{"../README.md", "../docs/reference/benchmarks.md"} {
		page, err := os.ReadFile(name)
		if err != nil {
			t.Fatal(err)
		}
		pages = append(pages, tableIn(string(page)))
	}
	readme, benchmarks := pages[0], pages[1]
	for _, row := range readme {
		if !slices.Contains(benchmarks, row) {
			t.Errorf("the benchmarks page lacks this row of the README: %s", row)
		}
	}
	sameLoad := func(a, b string) bool {
		return slices.Equal(strings.Split(a, "|")[:4], strings.Split(b, "|")[:4])
	}
	want := tableIn(newHeadline(true).table(nil))
	if len(benchmarks) != len(want) || !slices.EqualFunc(benchmarks[2:], want[2:], sameLoad) {
		t.Errorf("the benchmarks page must have the workloads, callers and nodes of:\n%s", strings.Join(want, "\n"))
	}
}
