package admin

import (
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// metrics has the metrics that are counted when things happen. state reads the others when
// somebody asks.
type metrics struct {
	counters   map[*metric]*prometheus.CounterVec
	gauges     map[*metric]*prometheus.GaugeVec
	histograms map[*metric]*prometheus.HistogramVec
	// These are in the maps too. Finding them once saves time for each call and each delivery.
	delivered, redelivered, written prometheus.Counter
	inFlight                        prometheus.Gauge
	duration                        *prometheus.HistogramVec
	lateness                        prometheus.Observer
	// lateness of the latest delivery since the last point of its chart, in ms
	maxLatenessMS atomic.Int64
}

// These are the buckets in seconds. They cover requests from a read in memory up to the
// deadline, and events that are late because of an election or because their group was away.
var (
	durationBuckets = []float64{0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10}
	attemptBuckets  = []float64{1, 2, 3, 5, 10, 20, 50}
	latenessBuckets = []float64{0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 60, 600, 3600}
)

// newMetrics makes the metrics of a server and registers them.
func newMetrics(r *prometheus.Registry) *metrics {
	m := &metrics{
		counters: make(map[*metric]*prometheus.CounterVec), gauges: make(map[*metric]*prometheus.GaugeVec),
		histograms: make(map[*metric]*prometheus.HistogramVec),
	}
	for _, d := range table {
		switch {
		case d.desc != nil: // state reads it
		case d.kind == counter:
			m.counters[d] = prometheus.NewCounterVec(prometheus.CounterOpts{Name: d.name, Help: d.help}, d.labels)
			r.MustRegister(m.counters[d])
		case d.kind == gauge:
			m.gauges[d] = prometheus.NewGaugeVec(prometheus.GaugeOpts{Name: d.name, Help: d.help}, d.labels)
			r.MustRegister(m.gauges[d])
		case d.kind == histogram:
			m.histograms[d] = prometheus.NewHistogramVec(prometheus.HistogramOpts{
				Name: d.name, Help: d.help, Buckets: d.bounds,
			}, d.labels)
			r.MustRegister(m.histograms[d])
		}
	}
	m.duration, m.lateness = m.histograms[requestDuration], m.histograms[deliveryLateness].WithLabelValues()
	m.delivered = m.counters[eventsDelivered].WithLabelValues()
	m.redelivered = m.counters[eventsRedelivered].WithLabelValues()
	m.written = m.counters[writes].WithLabelValues()
	m.inFlight = m.gauges[requestsInFlight].WithLabelValues()

	// Using a label makes its metric visible before the first count.
	for _, result := range []string{"accepted", "duplicate", "failed"} {
		m.counters[eventsPublished].WithLabelValues(result)
	}
	for _, store := range []string{"log", "state"} {
		m.gauges[storeStalled].WithLabelValues(store)
		for _, d := range []*metric{storeStalls, storeSlow, storeFull, storeErrors, storeCorruptions, storeFlushes} {
			m.counters[d].WithLabelValues(store)
		}
	}
	for a := almanacv1.EventAnswer_EVENT_ANSWER_CANCELLED; a <= almanacv1.EventAnswer_EVENT_ANSWER_NOT_FOUND; a++ {
		m.counters[eventsCancelled].WithLabelValues(cancelLabel(a))
	}
	for _, outcome := range []string{
		"done", "already", "not_found", "window_full", "expired", "retrying", "dead", "failed",
	} {
		m.counters[eventsAcked].WithLabelValues(outcome)
	}
	return m
}
