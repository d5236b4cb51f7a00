package subscription

import (
	"context"
	"slices"

	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/internal/network/spans"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// StartSpan starts the span of a delivery, or returns nil if the event's publisher was not sampled.
// The span begins a new trace with a link to the publisher's, because a backend may have deleted
// that trace long before the event is due.
func (s *Subscription) StartSpan(d *wire.Delivery) trace.Span {
	m := s.manager
	if m.opts.Tracer == nil {
		return nil
	}
	i := slices.IndexFunc(d.Event.Headers, spans.IsTraceparent)
	if i < 0 {
		return nil
	}
	publisher := spans.Parse(string(d.Event.Headers[i].Value))
	if !publisher.IsSampled() {
		return nil
	}
	_, span := m.opts.Tracer.Start(context.Background(), "deliver", trace.WithSpanKind(trace.SpanKindProducer),
		trace.WithLinks(trace.Link{SpanContext: publisher}),
		trace.WithAttributes(spans.Topic.String(s.topic.Name), spans.Group.String(s.group.Name),
			spans.Attempt.Int64(int64(d.Attempt)),
			spans.LatenessMS.Int64(max(0, m.store.Timestamps().OracleTime()-d.Event.Position.DueMS))))
	return span
}

// traceDeliveries records that deliveries are being passed to the client.
func (s *Subscription) traceDeliveries(list []wire.Delivery) {
	if s.manager.opts.Tracer == nil || s.callerTraces {
		return
	}
	for i := range list {
		if span := s.StartSpan(&list[i]); span != nil {
			span.End()
		}
	}
}
