package main

import (
	"encoding/xml"
	"io"
	"maps"
	"slices"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

func levelWithRates(clients int, rates ...float64) level {
	l := level{clients: clients}
	for _, rate := range rates {
		l.runs = append(l.runs, figures{"rate": rate})
	}
	return l
}

func exampleGrowth() *growthResults {
	at := func(s *series, size int, rate float64) point {
		return point{series: s, size: size, levels: []level{levelWithRates(8, rate)}}
	}
	return &growthResults{points: []point{
		at(almanacPuts, 3, 100), at(almanacJobs, 3, 80), at(almanacJobs, 6, 144), at(almanacPuts, 7, 200),
	}}
}

func TestParseGrowth(t *testing.T) {
	s, err := parseGrowth([]string{growthCommand}, io.Discard)
	if err != nil || !slices.Equal(s.only, growthWorkloads) || s.chart != "" {
		t.Errorf("the defaults are %+v, %v", s, err)
	}
	for _, bad := range []string{"-only put", "-repeat 0", "-duration 0s", "-warmup 0s", "puts"} {
		if _, err := parseGrowth(strings.Fields("growth "+bad), io.Discard); err == nil {
			t.Errorf("%s is no error", bad)
		}
	}
}

func TestGrowthChecksPrerequisitesBeforeBuilding(t *testing.T) {
	t.Setenv("PATH", t.TempDir())
	err := run(t.Context(), []string{growthCommand}, io.Discard, io.Discard)
	if err == nil || !strings.Contains(err.Error(), "cannot cap the links") {
		t.Errorf("got the error %v", err)
	}
}

func TestPointPrefersBestMedianToBestRun(t *testing.T) {
	p := point{levels: []level{
		levelWithRates(4, 90, 500, 80), levelWithRates(8, 10, 110, 120), levelWithRates(16, 100, 100, 100),
	}}
	if p.best().clients != 8 || p.rate() != 110 {
		t.Errorf("the best level is %+v", p.best())
	}
}

func TestPointScalesClientsWithLinks(t *testing.T) {
	for oneLink, want := range map[bool][]int{true: {2, 4}, false: {14, 28}} {
		p := point{series: &series{clients: []int{2, 4}, oneLink: oneLink}, size: 7}
		if got := p.clientCounts(); !slices.Equal(got, want) {
			t.Errorf("oneLink %t: got %v, want %v", oneLink, got, want)
		}
	}
}

func TestCountPlacementIncludesIdleNodes(t *testing.T) {
	got := countPlacement(
		[]*almanacv1.Node{{NodeId: 1}, {NodeId: 5}, {NodeId: 9}},
		[]*almanacv1.RangeInfo{{Leader: 5, Replicas: []uint64{1, 5}}, {Replicas: []uint64{1}}})
	if !slices.Equal(got.leaders, []int{0, 1, 0}) || !slices.Equal(got.replicas, []int{2, 1, 0}) {
		t.Errorf("got %+v", got)
	}
}

func TestCappedFiguresFindBusiestNodeInEachDirection(t *testing.T) {
	before := usage{cpu: time.Second, traffic: []localcluster.Traffic{{Sent: 5_000_000}, {Received: 1000}}}
	after := usage{cpu: 2 * time.Second, traffic: []localcluster.Traffic{
		{Sent: 5_100_000, Received: 2_000_000}, {Sent: 300_000, Received: 2000},
	}}
	got := cappedFigures(workload.Tally{Ops: 100, Elapsed: 2 * time.Second}, before, after)
	want := figures{"rate": 50, "sent": 3000, "received": 20_000, "all sent": 4000, "link": 0.8, "cores": 0.5}
	if !maps.Equal(got, want) {
		t.Errorf("got %s, want %s", got, want)
	}
}

func TestGrowthTableChecksFactorsAgainstTargets(t *testing.T) {
	text := exampleGrowth().markdown()
	for _, want := range []string{
		"| puts, Almanac | 7 | 200/s | 2.00× | ≥ 2.10× | **no** |",
		"| jobs of one queue, Almanac | 6 | 144/s | 1.80× | ≥ 1.70× | yes |",
	} {
		if !strings.Contains(text, want) {
			t.Errorf("%q is missing in:\n%s", want, text)
		}
	}
}

func TestGrowthChartPlacesPoints(t *testing.T) {
	type circle struct {
		X float64 `xml:"cx,attr"`
		Y float64 `xml:"cy,attr"`
	}
	var image struct {
		Circles []circle `xml:"g>circle"`
		Caption string   `xml:"text"`
	}
	if err := xml.Unmarshal([]byte(exampleGrowth().chart()), &image); err != nil {
		t.Fatal(err)
	}
	// The axes end at 250 puts and 200 jobs, to include linear growth.
	want := []circle{{50, 150}, {210, 82}, {50, 150}, {210, 95.6}}
	if !slices.Equal(image.Circles, want) {
		t.Errorf("got the points %v, want %v", image.Circles, want)
	}
	if !strings.Contains(image.Caption, "capped") {
		t.Errorf("the caption %q does not mention the caps", image.Caption)
	}
}

func TestSaturationSpacesFactorsEvenly(t *testing.T) {
	var r growthResults
	for _, factor := range callerFactors {
		r.points = append(r.points, point{series: oneClientPuts, size: factor, levels: []level{levelWithRates(8, 100)}})
	}
	for _, x := range []string{"50.0", "103.3", "156.7", "210.0"} {
		if chart := r.saturationChart(); !strings.Contains(chart, `<circle cx="`+x+`" cy="48.0"`) {
			t.Errorf("no point is at %s in:\n%s", x, chart)
		}
	}
	if table := r.saturationTable(); strings.Count(table, "100/s") != len(callerFactors) {
		t.Errorf("got the table:\n%s", table)
	}
}
