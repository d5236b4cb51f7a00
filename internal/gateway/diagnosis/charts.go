package diagnosis

import (
	"maps"
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// point converts a raw sample of a series to the API's unit: a rate per second for a counter, or
// seconds for a duration.
func point(s *wire.Series, n uint64) float64 {
	if s.IsMax {
		return (time.Duration(n) * time.Millisecond).Seconds()
	}
	return float64(n) / wire.SeriesStep.Seconds()
}

// latest returns the newest point of each series of a node.
func latest(f *wire.Stats) map[string]float64 {
	now := make(map[string]float64)
	for i := range f.Series {
		if s := &f.Series[i]; len(s.Points) > 0 {
			now[s.Metric] = point(s, s.Points[len(s.Points)-1])
		}
	}
	return now
}

// charts combines the metric series of all nodes into cluster-wide series. The argument end
// identifies the latest sampling interval that any node has reported, in the unit of
// wire.Stats.Step.
func charts(of map[base.NodeID]*wire.Stats, end int64) []*almanacv1.Series {
	for _, f := range of {
		// This node responded just before it took its sample for the latest interval. The
		// cluster-wide total for that interval would be incomplete, so drop the interval for all
		// nodes.
		if f.Step == end-1 {
			end--
			break
		}
	}
	var list []*almanacv1.Series
	for _, id := range slices.Sorted(maps.Keys(of)) {
		f := of[id]
		for i := range f.Series {
			s := &f.Series[i]
			to := slices.IndexFunc(list, func(x *almanacv1.Series) bool { return x.Metric == s.Metric })
			if to < 0 {
				to = len(list)
				list = append(list, &almanacv1.Series{Metric: s.Metric, StepMs: wire.SeriesStep.Milliseconds()})
			}
			list[to].Points = addPoints(list[to].Points, s, end-f.Step)
		}
	}
	for _, s := range list {
		slices.Reverse(s.Points)
	}
	return list
}

// addPoints merges one node's series into the cluster-wide series `sum`, which is ordered newest
// first. Rates are added up; for durations, the maximum is kept. The argument late is the number of
// sampling intervals by which the node's newest point lags behind sum[0].
func addPoints(sum []float64, s *wire.Series, late int64) []float64 {
	const maxPoints = int64(time.Hour / wire.SeriesStep)
	for i, n := range s.Points {
		age := late + int64(len(s.Points)-1-i)
		if age < 0 || age >= maxPoints {
			continue
		}
		for int64(len(sum)) <= age {
			sum = append(sum, 0)
		}
		if v := point(s, n); s.IsMax {
			sum[age] = max(sum[age], v)
		} else {
			sum[age] += v
		}
	}
	return sum
}
