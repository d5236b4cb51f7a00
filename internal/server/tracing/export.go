package tracing

import (
	"context"
	"log/slog"
	"sync/atomic"
	"time"

	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"golang.org/x/time/rate"
)

// maxQueuedSpans is the number of spans that can wait for an export.
const maxQueuedSpans = 2048

// collectorLink runs exports. It logs their failures itself, because the SDK would pass them to a
// global handler.
type collectorLink struct {
	running  context.Context
	logger   *slog.Logger
	failures rate.Sometimes
}

func newCollectorLink(running context.Context, logger *slog.Logger) *collectorLink {
	return &collectorLink{running: running, logger: logger, failures: rate.Sometimes{Interval: time.Minute}}
}

// run calls an export function, and reports whether it succeeded.
func (l *collectorLink) run(ctx context.Context, export func(context.Context) error) bool {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(l.running, cancel)()
	err := export(ctx)
	if err != nil {
		l.failures.Do(func() {
			// The error can quote the collector's whole response.
			text := err.Error()
			l.logger.Warn("cannot export to the OpenTelemetry collector; check --otlp-endpoint",
				"err", text[:min(len(text), 500)])
		})
	}
	return err == nil
}

// spanQueue is the SDK's batch processor with a count of the spans that it loses. It drops a span
// before the SDK's queue could overflow, because the SDK does not report that.
type spanQueue struct {
	sdktrace.SpanProcessor
	queued  atomic.Int64
	dropped func(int)
}

func newSpanQueue(e sdktrace.SpanExporter, l *collectorLink, dropped func(int)) *spanQueue {
	q := &spanQueue{dropped: dropped}
	q.SpanProcessor = sdktrace.NewBatchSpanProcessor(spanSender{e, l, q}, sdktrace.WithMaxQueueSize(maxQueuedSpans))
	return q
}

// OnEnd implements sdktrace.SpanProcessor.
func (q *spanQueue) OnEnd(s sdktrace.ReadOnlySpan) {
	if q.queued.Add(1) > maxQueuedSpans {
		q.queued.Add(-1)
		q.dropped(1)
		return
	}
	q.SpanProcessor.OnEnd(s)
}

type spanSender struct {
	sdktrace.SpanExporter
	link  *collectorLink
	queue *spanQueue
}

// ExportSpans implements sdktrace.SpanExporter.
func (s spanSender) ExportSpans(ctx context.Context, batch []sdktrace.ReadOnlySpan) error {
	s.queue.queued.Add(-int64(len(batch)))
	if !s.link.run(ctx, func(ctx context.Context) error { return s.SpanExporter.ExportSpans(ctx, batch) }) {
		s.queue.dropped(len(batch))
	}
	return nil
}

type metricSender struct {
	sdkmetric.Exporter
	link *collectorLink
}

// Export implements sdkmetric.Exporter.
func (s metricSender) Export(ctx context.Context, m *metricdata.ResourceMetrics) error {
	s.link.run(ctx, func(ctx context.Context) error { return s.Exporter.Export(ctx, m) })
	return nil
}
