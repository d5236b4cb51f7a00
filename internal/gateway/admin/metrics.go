package admin

import (
	"sync/atomic"

	"github.com/prometheus/client_golang/prometheus"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// metrics holds the metrics that the server updates as events occur. All other metrics are computed
// at scrape time, by state.Collect.
type metrics struct {
	counters   map[*metric]*prometheus.CounterVec
	gauges     map[*metric]*prometheus.GaugeVec
	histograms map[*metric]*prometheus.HistogramVec
	// These metrics are also in the maps above. Caching them here avoids a lookup for every call
	// and every delivery.
	delivered, redelivered, written prometheus.Counter
	inFlight                        prometheus.Gauge
	duration                        *prometheus.HistogramVec
	lateness                        prometheus.Observer
	// maxLatenessMS is the highest delivery lateness since the last chart point was sampled.
	maxLatenessMS atomic.Int64
}

// These are the bucket boundaries of the histograms.
//   - durationBuckets is in seconds. It spans everything from an in-memory read to the request
//     deadline.
//   - latenessBuckets is in seconds. It extends far enough for deliveries that are delayed by a
//     leader election or by an offline consumer group.
var (
	durationBuckets = []float64{0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10}
	attemptBuckets  = []float64{1, 2, 3, 5, 10, 20, 50}
	latenessBuckets = []float64{0.001, 0.002, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 60, 600, 3600}
)

// newMetrics creates the metrics of a server and registers them.
func newMetrics(r *prometheus.Registry) *metrics {
	m := &metrics{
		counters: make(map[*metric]*prometheus.CounterVec), gauges: make(map[*metric]*prometheus.GaugeVec),
		histograms: make(map[*metric]*prometheus.HistogramVec),
	}
	for _, d := range table {
		switch {
		case d.desc != nil: // nothing to register: state.Collect reads this metric at scrape time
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

	// Touch each label value so that its series is exported as 0 before the first increment.
	m.counters[slowRequests].WithLabelValues()
	m.counters[spansDropped].WithLabelValues()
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
