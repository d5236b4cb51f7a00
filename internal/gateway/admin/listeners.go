package admin

import (
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/network/transport"
)

// traffic has the counters for one class of messages between nodes.
type traffic struct {
	sent, received, sentBytes, receivedBytes, dropped, connects prometheus.Counter
	connections                                                 prometheus.Gauge
}

// TransportListener returns a listener that updates the transport metrics. Its callbacks neither
// block nor allocate. A caller that gives the transport its own listener must forward each call to
// this one.
func (s *Server) TransportListener() transport.Listener {
	var counts []traffic // indexed by message class
	m := s.metrics
	for c := range transport.Classes {
		name := c.String()
		counts = append(counts, traffic{
			sent:          m.counters[transportMessages].WithLabelValues(name, "sent"),
			received:      m.counters[transportMessages].WithLabelValues(name, "received"),
			sentBytes:     m.counters[transportBytes].WithLabelValues(name, "sent"),
			receivedBytes: m.counters[transportBytes].WithLabelValues(name, "received"),
			dropped:       m.counters[transportDropped].WithLabelValues(name),
			connects:      m.counters[transportConnects].WithLabelValues(name),
			connections:   m.gauges[transportConnections].WithLabelValues(name),
		})
	}
	return transport.Listener{
		Connected: func(_ base.NodeID, c transport.Class) {
			counts[c].connects.Inc()
			counts[c].connections.Inc()
		},
		Disconnected: func(_ base.NodeID, c transport.Class, _ error) { counts[c].connections.Dec() },
		Dropped:      func(_ base.NodeID, c transport.Class, messages int) { counts[c].dropped.Add(float64(messages)) },
		Sent: func(_ base.NodeID, c transport.Class, messages, bytes int) {
			counts[c].sent.Add(float64(messages))
			counts[c].sentBytes.Add(float64(bytes))
		},
		Received: func(_ base.NodeID, c transport.Class, messages, bytes int) {
			counts[c].received.Add(float64(messages))
			counts[c].receivedBytes.Add(float64(bytes))
		},
	}
}

// Listener returns callbacks that update the metrics for the node's internal events. They neither
// block nor allocate.
func (s *Server) Listener() observe.Listener {
	m := s.metrics
	var busy [observe.Shares]prometheus.Counter
	for by := range busy {
		busy[by] = m.counters[requestsRefused].WithLabelValues(observe.Share(by).String())
	}
	var rejected [observe.Limits]prometheus.Counter
	for by := range rejected {
		rejected[by] = m.counters[eventsRefused].WithLabelValues(observe.Limit(by).String())
	}
	splits := make(map[observe.SplitCause]prometheus.Counter)
	for _, c := range [...]observe.SplitCause{observe.SplitByCommand, observe.SplitBySize, observe.SplitByLoad} {
		splits[c] = m.counters[rangeSplits].WithLabelValues(string(c))
	}
	merges := map[bool]prometheus.Counter{
		true:  m.counters[rangeMerges].WithLabelValues("merged"),
		false: m.counters[rangeMerges].WithLabelValues("aborted"),
	}
	var causes [observe.Causes]prometheus.Counter
	for c := range causes {
		causes[c] = m.counters[chainChanges].WithLabelValues(observe.Cause(c).String())
	}
	var repaired [observe.AllMeans]prometheus.Counter
	for by := range repaired {
		repaired[by] = m.counters[repairBytes].WithLabelValues(observe.Means(by).String())
	}
	unavailable := m.gauges[chainsUnavailable].WithLabelValues()
	swept, freed, dropped := m.counters[sweeps].WithLabelValues(), m.counters[retentionFreed].WithLabelValues(),
		m.counters[eventsDropped].WithLabelValues()
	collected, expired := m.counters[historyFreed].WithLabelValues(), m.counters[leasesExpired].WithLabelValues()
	acked, failed, dead := m.counters[eventsSettled].WithLabelValues("acked"),
		m.counters[eventsSettled].WithLabelValues("failed"), m.counters[eventsSettled].WithLabelValues("dead")
	expiredEvents := m.counters[eventsSettled].WithLabelValues("expired")
	var ends [2][observe.Ends]prometheus.Counter
	var took [2]prometheus.Observer
	for form, ranges := range []string{"one", "several"} {
		took[form] = m.histograms[transactionDuration].WithLabelValues(ranges)
		for e := range observe.Ends {
			ends[form][e] = m.counters[transactions].WithLabelValues(ranges, e.String())
		}
	}
	var recovered [observe.Recoveries]prometheus.Counter
	for r := range recovered {
		recovered[r] = m.counters[transactionRecoveries].WithLabelValues(observe.Recovery(r).String())
	}
	attempts := m.histograms[transactionAttempts].WithLabelValues()
	published, skipped := m.counters[scheduleRuns].WithLabelValues("published"),
		m.counters[scheduleRuns].WithLabelValues("skipped")
	overlapping := m.counters[scheduleRuns].WithLabelValues("overlapping")
	var pushed [observe.PushResults]prometheus.Counter
	for r := range pushed {
		pushed[r] = m.counters[pushRequests].WithLabelValues(observe.PushResult(r).String())
	}
	timed := func(d *metric) func(time.Duration) {
		h := m.histograms[d].WithLabelValues()
		return func(took time.Duration) { h.Observe(took.Seconds()) }
	}
	return observe.Listener{
		LogSynced:         timed(logSync),
		CommandCommitted:  timed(commitDuration),
		TimestampsFetched: timed(timestampWait),
		Planned: func(e observe.Planned) {
			published.Add(float64(e.Published))
			skipped.Add(float64(e.Skipped))
			overlapping.Add(float64(e.Overlapping))
		},
		Pushed: func(r observe.PushResult) { pushed[r].Inc() },
		Transacted: func(e observe.Transaction) {
			form := 0
			if e.Several {
				form = 1
			}
			ends[form][e.End].Inc()
			attempts.Observe(float64(e.Attempts))
			if e.End == observe.Committed {
				took[form].Observe(e.Took.Seconds())
			}
		},
		Recovered: func(r observe.Recovery) { recovered[r].Inc() },
		Unlocked:  timed(lockWait),
		Settled: func(e observe.Settled) {
			acked.Add(float64(e.Acked))
			failed.Add(float64(e.Failed))
			dead.Add(float64(e.Dead))
			expiredEvents.Add(float64(e.Expired))
		},
		LeasesExpired:  func(n int) { expired.Add(float64(n)) },
		Collected:      func(bytes int64) { collected.Add(float64(bytes)) },
		EventsRejected: func(e observe.Rejected) { rejected[e.By].Add(float64(e.Events)) },
		Swept: func(e observe.Swept) {
			swept.Inc()
			freed.Add(float64(e.Bytes))
			dropped.Add(float64(e.Dropped))
		},
		RangeSplit:        func(c observe.SplitCause) { splits[c].Inc() },
		MergeEnded:        func(merged bool) { merges[merged].Inc() },
		ChainChanged:      func(c observe.Cause) { causes[c].Inc() },
		ChainsUnavailable: func(n int) { unavailable.Set(float64(n)) },
		Repaired:          func(r observe.Repair) { repaired[r.By].Add(float64(r.Bytes)) },
		Busy:              func(by observe.Share) { busy[by].Inc() },
		WriteStall: func(e observe.Stall) {
			if e.Stalled {
				m.counters[storeStalls].WithLabelValues(e.Store).Inc()
			}
			m.gauges[storeStalled].WithLabelValues(e.Store).Set(boolValue(e.Stalled))
		},
		DiskSlow:    func(e observe.SlowOperation) { m.counters[storeSlow].WithLabelValues(e.Store).Inc() },
		DiskFull:    func(store string) { m.counters[storeFull].WithLabelValues(store).Inc() },
		FlushFailed: func(e observe.StoreError) { m.counters[storeErrors].WithLabelValues(e.Store).Inc() },
		Corrupted:   func(e observe.StoreError) { m.counters[storeCorruptions].WithLabelValues(e.Store).Inc() },
		Flushed:     func(store string) { m.counters[storeFlushes].WithLabelValues(store).Inc() },
	}
}
