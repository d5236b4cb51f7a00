package tracing

import (
	"context"
	"log/slog"
	"os"
	"reflect"
	"strconv"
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

// run calls an export function, and logs and returns its error.
func (l *collectorLink) run(ctx context.Context, export func(context.Context) error) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(l.running, cancel)()
	err := export(ctx)
	if err != nil {
		l.failures.Do(func() {
			message := "cannot export to the OpenTelemetry collector; check --otlp-endpoint"
			if _, partial := rejectedItems(err); partial {
				message = "the OpenTelemetry collector accepted an export with a warning"
			}
			// The error can quote the collector's whole response.
			text := err.Error()
			l.logger.Warn(message, "err", text[:min(len(text), 500)])
		})
	}
	return err
}

// rejectedItems reports whether err is a partial success of OTLP, and how many items the collector
// has rejected. The exporters do not export that error's type, so it takes reflection to read it.
func rejectedItems(err error) (n int64, partial bool) {
	switch e := err.(type) {
	case interface{ Unwrap() error }:
		return rejectedItems(e.Unwrap())
	case interface{ Unwrap() []error }:
		for _, cause := range e.Unwrap() {
			if n, partial := rejectedItems(cause); partial {
				return n, true
			}
		}
	}
	if v := reflect.ValueOf(err); v.Kind() == reflect.Struct {
		if field := v.FieldByName("RejectedItems"); field.CanInt() {
			return field.Int(), true
		}
	}
	return 0, false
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
	// Set the batch size too, because the SDK would derive it from OTEL_BSP_MAX_QUEUE_SIZE.
	batchSize, err := strconv.Atoi(os.Getenv("OTEL_BSP_MAX_EXPORT_BATCH_SIZE"))
	if err != nil {
		batchSize = sdktrace.DefaultMaxExportBatchSize
	}
	q.SpanProcessor = sdktrace.NewBatchSpanProcessor(spanSender{e, l, q},
		sdktrace.WithMaxQueueSize(maxQueuedSpans), sdktrace.WithMaxExportBatchSize(min(batchSize, maxQueuedSpans)))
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
	err := s.link.run(ctx, func(ctx context.Context) error { return s.SpanExporter.ExportSpans(ctx, batch) })
	if n, partial := rejectedItems(err); partial {
		s.queue.dropped(int(min(max(n, 0), int64(len(batch)))))
	} else if err != nil {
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
	_ = s.link.run(ctx, func(ctx context.Context) error { return s.Exporter.Export(ctx, m) }) // run has logged it
	return nil
}
