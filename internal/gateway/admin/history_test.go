package admin

import (
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Each node keeps one hour of chart points in a small amount of memory.
func TestHistory(t *testing.T) {
	s, c := New(Options{}), newCluster()
	s.SetMember(c)
	points := func(metric *metric) []uint64 {
		_, list := s.Series()
		i := slices.IndexFunc(list, func(x wire.Series) bool { return x.Metric == metric.name })
		return list[i].Points
	}
	step := func(puts int, late int64) {
		c.clock.Advance(s.Sample()) // to the end of the step
		if left := s.Sample(); left != wire.SeriesStep {
			t.Fatalf("the next step ends in %v", left)
		}
		for range puts {
			s.record(t.Context(), &call{service: "almanac.v1.KV", method: "Put", begun: time.Now()}, codes.OK)
			s.record(t.Context(), &call{service: "almanac.v1.KV", method: "Get", begun: time.Now()}, codes.OK)
			s.record(t.Context(), &call{service: "almanac.v1.KV", method: "Put", begun: time.Now()}, codes.Unavailable)
		}
		c.reads.Served[wire.PathLocal] += uint64(2 * puts)
		s.delivered(&almanacv1.Deliveries{Events: []*almanacv1.Delivery{
			{Position: &almanacv1.Position{DueMs: oracleNow(c).Milliseconds() - late}},
			{Position: &almanacv1.Position{DueMs: oracleNow(c).Milliseconds()}},
		}})
	}
	step(1, 1)
	step(3, 70)
	step(2, 5)
	step(0, 0)
	for metric, want := range map[*metric][]uint64{
		writes: {0, 1, 3, 2}, readsServed: {0, 2, 6, 4}, eventsDelivered: {0, 2, 2, 2}, deliveryLateness: {0, 1, 70, 5},
	} {
		if got := points(metric); !slices.Equal(got, want) {
			t.Errorf("%s: %v, want %v", metric.name, got, want)
		}
	}

	// While the machine sleeps, nothing happens.
	c.clock.Advance(2 * wire.SeriesStep)
	step(0, 0)
	if got := points(writes); !slices.Equal(got, []uint64{0, 1, 3, 2, 0, 0, 0}) {
		t.Errorf("after a sleep: %v", got)
	}
	for range 2 * maxChartPoints {
		step(0, 0)
	}
	size := 0
	for _, d := range s.history.charts {
		size += 8 * cap(d.points)
	}
	if len(points(writes)) != maxChartPoints || size > 256<<10 {
		t.Errorf("%d points; all charts take %d bytes", len(points(writes)), size)
	}

	// Time that was corrected makes no false points.
	c.anchorMS, c.anchorAt = wallMS, c.clock.Mono()
	s.Sample()
	if got := points(writes); len(got) != 0 {
		t.Errorf("after a correction: %v", got)
	}
}
