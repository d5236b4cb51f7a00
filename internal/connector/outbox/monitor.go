package outbox

import (
	"context"
	"fmt"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/collectors"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"golang.org/x/time/rate"

	"github.com/almanacdb/almanac/internal/core/fault"
)

const probeTimeout = 4 * time.Second

type counters struct {
	rows   *prometheus.CounterVec
	errors prometheus.Counter
}

func newCounters() counters {
	rows := prometheus.NewCounterVec(prometheus.CounterOpts{
		Name: "almanac_outbox_rows_total", Help: "Rows that this relay has finished.",
	}, []string{"result"})
	// An alert can see the first increase only if the series starts at zero.
	for _, r := range []result{applied, skipped, duplicate, failed} {
		rows.WithLabelValues(string(r))
	}
	errors := prometheus.NewCounter(prometheus.CounterOpts{
		Name: "almanac_outbox_errors_total", Help: "Failed attempts to read, relay or prune the outbox.",
	})
	return counters{rows: rows, errors: errors}
}

func (r *Relay) reportBatch(topic string, b batch) {
	for _, row := range b.rows {
		r.counters.rows.WithLabelValues(string(row.result)).Inc()
		switch row.result {
		case failed:
			r.opts.Log.Warn("a row has failed", "topic", topic, "row_id", row.rowID, "error", row.failure)
		case duplicate:
			r.logDuplicate(topic, row)
		}
	}
}

// Some applications publish duplicates on purpose, so each topic has a token bucket for its lines.
const (
	duplicateLogBurst    = 10
	duplicateLogInterval = time.Minute
)

// logDuplicate reports a dropped event, of which the application that published it cannot learn.
func (r *Relay) logDuplicate(topic string, row *row) {
	unused := rate.NewLimiter(rate.Every(duplicateLogInterval), duplicateLogBurst)
	limiter, _ := r.duplicateLogs.LoadOrStore(topic, unused)
	if !limiter.(*rate.Limiter).AllowN(r.now(), 1) {
		return
	}
	r.opts.Log.Warn("a job or event was dropped, because its ID is taken", "topic", topic, "id", row.event.MessageID,
		"remedy", "do nothing if a retried step or a restore has repeated the call, because the job exists or was "+
			"cancelled; only for a new job with the ID of a finished one, enqueue with the option `replace`")
}

func (r *Relay) reportHold(ctx context.Context, topic string, cause error) {
	r.counters.errors.Inc()
	r.opts.Log.Warn("cannot relay a topic", "topic", topic, "error", describe(cause))
	_ = r.db.recordHold(ctx, topic, cause) // the database itself may be the cause
}

func (r *Relay) reportPruning(ctx context.Context, err error) {
	if err != nil && ctx.Err() == nil {
		r.counters.errors.Inc()
		r.opts.Log.Warn("cannot prune the applied rows", "error", describe(err))
	}
}

// warnOfHistory warns if the keyspace never frees old heads and deleted receipts.
func (r *Relay) warnOfHistory(ctx context.Context) {
	name := r.keyspaceName()
	keyspace, err := r.client.Keyspaces.Describe(ctx, name)
	if err != nil || keyspace.HistoryMs != 0 {
		return // A missing warning is no reason to stop the relay.
	}
	r.opts.Log.Warn("the keyspace keeps its history forever, so it grows by up to 600 bytes with each relayed row",
		"keyspace", name,
		"remedy", fmt.Sprintf("if no application needs that history, run `almanac keyspace alter %s --history auto`; "+
			"otherwise move the receipts, as docs/operating/outbox.md describes", fault.ShellQuote(name)))
}

// Handler serves /healthz and /metrics.
func (r *Relay) Handler() http.Handler {
	registry := prometheus.NewRegistry()
	registry.MustRegister(r.counters.rows, r.counters.errors, backlogCollector{r.db},
		collectors.NewGoCollector(), collectors.NewProcessCollector(collectors.ProcessCollectorOpts{}))
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	mux.HandleFunc("GET /healthz", r.serveHealth)
	return mux
}

// serveHealth checks both sides. Its callers are not authenticated, so they get no details.
func (r *Relay) serveHealth(w http.ResponseWriter, request *http.Request) {
	ctx, cancel := context.WithTimeout(request.Context(), probeTimeout)
	defer cancel()
	l, err := r.ledger(ctx)
	if err != nil {
		http.Error(w, "cannot read from PostgreSQL", http.StatusServiceUnavailable)
		return
	}
	if err := r.db.CheckWritable(ctx); err != nil {
		http.Error(w, "cannot write to PostgreSQL", http.StatusServiceUnavailable)
		return
	}
	if _, err := l.head(ctx, ""); err != nil {
		http.Error(w, "cannot read from Almanac", http.StatusServiceUnavailable)
		return
	}
	fmt.Fprintln(w, "ok")
}

var (
	databaseUp = prometheus.NewDesc("almanac_outbox_database_up",
		"Whether the relay can read the outbox, on a server that accepts writes.", nil, nil)
	oldestRowAge = prometheus.NewDesc("almanac_outbox_oldest_row_age_seconds",
		"Time since the SQL call of the topic's oldest waiting row.", []string{"topic"}, nil)
)

// backlogCollector queries the database for each scrape, so that a stuck relay reports true ages.
type backlogCollector struct{ db *Database }

func (backlogCollector) Describe(out chan<- *prometheus.Desc) {
	out <- databaseUp
	out <- oldestRowAge
}

func (c backlogCollector) Collect(out chan<- prometheus.Metric) {
	ctx, cancel := context.WithTimeout(context.Background(), probeTimeout)
	defer cancel()
	backlogs, err := c.db.backlogs(ctx)
	up := 0.0
	if err == nil && c.db.CheckWritable(ctx) == nil {
		up = 1
	}
	out <- prometheus.MustNewConstMetric(databaseUp, prometheus.GaugeValue, up)
	for _, b := range backlogs {
		out <- prometheus.MustNewConstMetric(oldestRowAge, prometheus.GaugeValue, b.AgeSeconds, b.Topic)
	}
}
