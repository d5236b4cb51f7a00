package admin

import (
	"context"
	"sync"
	"time"

	dto "github.com/prometheus/client_model/go"

	"github.com/almanacdb/almanac/internal/network/wire"
)

// maxChartPoints is the number of points kept for each chart, which covers one hour.
const maxChartPoints = int(time.Hour / wire.SeriesStep)

// history holds this node's data points for the dashboard's charts. Each chart has one point per
// sampling interval (wire.SeriesStep).
type history struct {
	mu sync.Mutex
	// step is the number of the last completed sampling interval. Intervals are numbered from the
	// Unix epoch. Only Server.Sample changes this field.
	step   int64
	charts []*chartSeries
}

// chartSeries holds the chart points of one metric.
type chartSeries struct {
	*metric
	previousTotal uint64 // the counter's value at the end of the last sampling interval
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

// Sample adds a point to each chart if a sampling interval has ended since the last call. It
// returns the time until the current interval ends. The length of an interval is wire.SeriesStep.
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

// add appends one point to each chart for the sampling interval that has just ended.
func (h *history) add(ended int64, sampleValue func(*metric) uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	missed := ended - h.step - 1 // intervals that were missed while the machine was suspended
	for _, d := range h.charts {
		all := sampleValue(d.metric)
		if missed < 0 || missed >= int64(maxChartPoints) { // first sample, or the clock was corrected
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

// sampleValue reads the current value of a metric for its dashboard chart. For a counter, it
// returns the total. For the metric of late deliveries, it returns the longest delay since the
// previous call, in milliseconds.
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
	_ = s.metrics.counters[of].WithLabelValues(of.chartLabels...).Write(&v) // Write cannot fail for a counter
	return uint64(v.GetCounter().GetValue())
}

// Series returns the points of the last hour for each dashboard chart. The first result, `step`, is
// the number of the most recent sampling interval. Intervals are numbered from the Unix epoch.
func (s *Server) Series() (step int64, list []wire.Series) {
	h := s.history
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, d := range h.charts {
		list = append(list, wire.Series{
			Metric: d.name, IsMax: d.chart == chartMax, Points: append([]uint64(nil), d.points...),
		})
	}
	return h.step, list
}
