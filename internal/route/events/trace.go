package events

import (
	"context"
	"slices"
	"strings"

	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/spans"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// originOf returns the header value that links an event to the request that publishes it, or nil
// if the request is not being traced.
func (g *Gateway) originOf(ctx context.Context) []byte {
	if g.opts.Tracer == nil || !spans.Sampled(ctx) {
		return nil
	}
	return []byte(spans.Format(trace.SpanContextFromContext(ctx)))
}

// withTraceparent returns a copy of an event with the header traceparent. It returns the event
// itself if the value is nil, if the publisher has set the header, or if it could exceed a limit.
func (g *Gateway) withTraceparent(e *timeline.NewEvent, value []byte, t *catalogue.Topic) *timeline.NewEvent {
	if value == nil || len(e.Headers) >= timeline.MaxHeaders || slices.ContainsFunc(e.Headers, isTraceparent) {
		return e
	}
	size := e.Contents() + len(spans.Header) + len(value)
	if size > g.opts.MaxTracedEventBytes || !hasRoom(&t.Limits, e, size) {
		return e
	}
	traced := *e
	traced.Headers = append(slices.Clip(e.Headers), timeline.Header{Name: spans.Header, Value: value})
	return &traced
}

// hasRoom reports whether a topic is certain to treat an event that grows to the given size as it
// treats the original. Sampling must never decide whether a request succeeds.
func hasRoom(p *base.TopicPolicy, e *timeline.NewEvent, size int) bool {
	switch {
	case p.QuotaBytes > 0 || p.RateBytes > 0:
		return false // only the partition knows what is left of these
	case p.MaxEventBytes > 0 && (e.DueMS != 0 || e.DelayMS != 0):
		return false // a reschedule may bring a payload that needs the room
	}
	return p.MaxEventBytes == 0 || uint64(size) <= p.MaxEventBytes
}

// origin returns the value of the traceparent header for an event of the batch, or nil.
func (p *publication) origin(event int) []byte {
	if event >= len(p.batch.Origins) || !p.batch.Origins[event].IsValid() {
		return p.traceparent
	}
	if origin := p.batch.Origins[event]; p.opts.Tracer != nil && origin.IsSampled() {
		return []byte(spans.Format(origin))
	}
	return nil
}

func isTraceparent(h timeline.Header) bool { return strings.EqualFold(h.Name, spans.Header) }

// StartSpan starts the span of a delivery, or returns nil if the event's publisher was not sampled.
// The span begins a new trace with a link to the publisher's, because a backend may have deleted
// that trace long before the event is due.
func (s *Subscription) StartSpan(d *wire.Delivery) trace.Span {
	g := s.gateway
	if g.opts.Tracer == nil {
		return nil
	}
	i := slices.IndexFunc(d.Event.Headers, isTraceparent)
	if i < 0 {
		return nil
	}
	publisher := spans.Parse(string(d.Event.Headers[i].Value))
	if !publisher.IsSampled() {
		return nil
	}
	_, span := g.opts.Tracer.Start(context.Background(), "deliver", trace.WithSpanKind(trace.SpanKindProducer),
		trace.WithLinks(trace.Link{SpanContext: publisher}),
		trace.WithAttributes(spans.Topic.String(s.topic.Name), spans.Group.String(s.group.Name),
			spans.Attempt.Int64(int64(d.Attempt)),
			spans.LatenessMS.Int64(max(0, g.store.Timestamps().OracleTime()-d.Event.Position.DueMS))))
	return span
}

// traceDeliveries records that deliveries are being passed to the client.
func (s *Subscription) traceDeliveries(list []wire.Delivery) {
	if s.gateway.opts.Tracer == nil || s.callerTraces {
		return
	}
	for i := range list {
		if span := s.StartSpan(&list[i]); span != nil {
			span.End()
		}
	}
}
