package diagnosis

import (
	"maps"
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// point converts the raw sample n to the unit that the API uses. A counter becomes a rate per
// second, and a duration is converted to seconds.
func point(s *wire.Series, n uint64) float64 {
	if s.IsMax {
		return (time.Duration(n) * time.Millisecond).Seconds()
	}
	return float64(n) / wire.SeriesStep.Seconds()
}

// latest returns the most recent value of each metric in a node's statistics.
func latest(f *wire.Stats) map[string]float64 {
	now := make(map[string]float64)
	for i := range f.Series {
		if s := &f.Series[i]; len(s.Points) > 0 {
			now[s.Metric] = point(s, s.Points[len(s.Points)-1])
		}
	}
	return now
}

// charts combines the metric series of all nodes into cluster-wide series. `end` is the number of
// the newest sampling interval, which is the highest wire.Stats.Step of any node.
func charts(of map[base.NodeID]*wire.Stats, end int64) []*almanacv1.Series {
	for _, f := range of {
		// This node responded just before it sampled the most recent interval. The cluster-wide
		// total for that interval would lack this node's share, so omit the interval from the
		// charts.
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

// addPoints merges one node's series s into the cluster-wide series `sum`, which is ordered newest
// first. It adds rates, and takes the maximum of durations. The newest point of s is `late`
// sampling intervals older than sum[0].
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
