package events

import (
	"context"
	"slices"

	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/spans"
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
	if value == nil || len(e.Headers) >= timeline.MaxHeaders || slices.ContainsFunc(e.Headers, spans.IsTraceparent) {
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
