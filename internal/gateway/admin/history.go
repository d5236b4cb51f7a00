package admin

import (
	"context"
	"sync"
	"time"

	dto "github.com/prometheus/client_model/go"

	"github.com/almanacdb/almanac/internal/network/wire"
)

// maxChartPoints is how many points a chart has: those of an hour.
const maxChartPoints = int(time.Hour / wire.SeriesStep)

// history has the charts of this node.
type history struct {
	mu     sync.Mutex
	step   int64 // number of the last step that has ended; only Sample changes it
	charts []*chartSeries
}

// chartSeries is the chart of a metric.
type chartSeries struct {
	*metric
	previousTotal uint64 // what was counted by the end of the last step
	points        []uint64
}

func newHistory() *history {
	h := &history{}
	for _, m := range table {
		if m.chart != noChart {
			h.charts = append(h.charts, &chartSeries{metric: m})
		}
	}
	return h
}

// Sample adds a point to each chart if its step has ended since the last call. It returns the time
// until the next one ends.
func (s *Server) Sample() time.Duration {
	m := s.joined()
	if m == nil {
		return wire.SeriesStep
	}
	now := oracleNow(m)
	if ended := int64(now/wire.SeriesStep) - 1; ended != s.history.step {
		s.history.add(ended, func(of *metric) uint64 { return s.sampleValue(m, of) })
	}
	if ended := int64(now/time.Minute) - 1; ended != s.groups.minute {
		_, lags := m.Backlogs(context.Background(), maxTrackedGroups)
		s.groups.finishMinute(ended, lags)
		now = oracleNow(m)
	}
	return wire.SeriesStep - now%wire.SeriesStep
}

// add adds the points of a step that has ended.
func (h *history) add(ended int64, sampleValue func(*metric) uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	missed := ended - h.step - 1 // steps without a sample, because the machine slept
	for _, d := range h.charts {
		all := sampleValue(d.metric)
		if missed < 0 || missed >= int64(maxChartPoints) { // this is the first sample, or time was corrected
			d.points = nil
		} else {
			d.points = append(append(d.points, make([]uint64, missed)...), all-d.previousTotal)
			d.points = d.points[max(0, len(d.points)-maxChartPoints):]
		}
		if d.chart == chartIncrease {
			d.previousTotal = all
		}
	}
	h.step = ended
}

// sampleValue returns what a metric with a chart has counted so far, or the longest time since the last
// call.
func (s *Server) sampleValue(m Member, of *metric) (n uint64) {
	switch of {
	case readsServed:
		for _, by := range m.Reads().Served {
			n += by
		}
		return n
	case deliveryLateness:
		return uint64(s.metrics.maxLatenessMS.Swap(0))
	}
	var v dto.Metric
	_ = s.metrics.counters[of].WithLabelValues(of.chartLabels...).Write(&v) // a counter always writes
	return uint64(v.GetCounter().GetValue())
}

// Series returns the last hour of the metrics with a chart, and the number of the last step in it.
func (s *Server) Series() (step int64, list []wire.Series) {
	h := s.history
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, d := range h.charts {
		list = append(list, wire.Series{
			Metric: d.name, Worst: d.chart == chartMax, Points: append([]uint64(nil), d.points...),
		})
	}
	return h.step, list
}
