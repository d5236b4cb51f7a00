package admin

import (
	"context"
	"sync"
	"time"

	dto "github.com/prometheus/client_model/go"

	"github.com/almanacdb/almanac/internal/network/wire"
)

// remembered is how many points a chart has: those of an hour.
const remembered = int(time.Hour / wire.SeriesStep)

// history has the charts of this node.
type history struct {
	mu     sync.Mutex
	step   int64 // number of the last step that has ended; only Sample changes it
	charts []*drawing
}

// drawing is the chart of a metric.
type drawing struct {
	*metric
	before uint64 // what was counted by the end of the last step
	points []uint64
}

func newHistory() *history {
	h := &history{}
	for _, m := range table {
		if m.chart != noChart {
			h.charts = append(h.charts, &drawing{metric: m})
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
		s.history.add(ended, func(of *metric) uint64 { return s.sofar(m, of) })
	}
	if ended := int64(now/time.Minute) - 1; ended != s.groups.minute {
		_, lags := m.Backlogs(context.Background(), hourGroups)
		s.groups.end(ended, lags)
		now = oracleNow(m)
	}
	return wire.SeriesStep - now%wire.SeriesStep
}

// add adds the points of a step that has ended.
func (h *history) add(ended int64, sofar func(*metric) uint64) {
	h.mu.Lock()
	defer h.mu.Unlock()
	missed := ended - h.step - 1 // steps without a sample, because the machine slept
	for _, d := range h.charts {
		all := sofar(d.metric)
		if missed < 0 || missed >= int64(remembered) { // this is the first sample, or time was corrected
			d.points = nil
		} else {
			d.points = append(append(d.points, make([]uint64, missed)...), all-d.before)
			d.points = d.points[max(0, len(d.points)-remembered):]
		}
		if d.chart == rising {
			d.before = all
		}
	}
	h.step = ended
}

// sofar returns what a metric with a chart has counted so far, or the longest time since the last
// call.
func (s *Server) sofar(m Member, of *metric) (n uint64) {
	switch of {
	case readsServed:
		for _, by := range m.Reads().Served {
			n += by
		}
		return n
	case deliveryLateness:
		return uint64(s.metrics.latest.Swap(0))
	}
	var v dto.Metric
	_ = s.metrics.counters[of].WithLabelValues(of.drawn...).Write(&v) // a counter always writes
	return uint64(v.GetCounter().GetValue())
}

// Series returns the last hour of the metrics with a chart, and the number of the last step in it.
func (s *Server) Series() (step int64, list []wire.Series) {
	h := s.history
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, d := range h.charts {
		list = append(list, wire.Series{
			Metric: d.name, Worst: d.chart == longest, Points: append([]uint64(nil), d.points...),
		})
	}
	return h.step, list
}
