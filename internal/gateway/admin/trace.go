package admin

import (
	"cmp"
	"context"
	"math/rand/v2"
	"strings"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/network/spans"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// The spans of client calls are created here and not by otelgrpc or otelhttp, because those export
// error texts and URL paths, which contain keys. Every API passes through Unary or countedStream.

// tracing holds the settings for the spans of client calls.
type tracing struct {
	tracer trace.Tracer
	sample float64
}

// SetTracer turns tracing on. Calls without a traceparent are sampled with the given probability.
func (s *Server) SetTracer(t trace.Tracer, sample float64) { s.tracing.Store(&tracing{t, sample}) }

// CountDroppedSpans counts spans that did not reach the collector.
func (s *Server) CountDroppedSpans(n int) {
	s.metrics.counters[spansDropped].WithLabelValues().Add(float64(n))
}

// healthService is neither traced nor logged as slow.
const healthService = "grpc.health.v1.Health"

// traceparentOf returns the trace context that the client sent with a call, or "".
func traceparentOf(ctx context.Context) string {
	if values := metadata.ValueFromIncomingContext(ctx, spans.Header); len(values) > 0 {
		return values[len(values)-1]
	}
	return ""
}

// startSpan starts the span of a call if it is sampled, and otherwise returns nil.
func (t *tracing) startSpan(ctx context.Context, c *call, request any) trace.Span {
	parent := spans.Parse(c.traceparent)
	if parent.IsValid() && !parent.IsSampled() || !parent.IsValid() && rand.Float64() >= t.sample ||
		c.service == healthService {
		return nil
	}
	name := c.service + "/" + c.method
	_, span := t.tracer.Start(trace.ContextWithRemoteSpanContext(context.Background(), parent), name,
		trace.WithSpanKind(trace.SpanKindServer), trace.WithTimestamp(c.begun),
		trace.WithAttributes(spans.Method.String(name)), trace.WithAttributes(subjectOf(ctx, c.service, request)...))
	c.traceparent = spans.Format(span.SpanContext())
	return span
}

// subjectOf returns the keyspace or topic of a request. It omits an invalid name, which could be
// any text of any size.
func subjectOf(ctx context.Context, service string, request any) []attribute.KeyValue {
	key, name := spans.Topic, ""
	switch r := request.(type) {
	case interface{ GetTopic() string }:
		name = r.GetTopic()
	case interface{ GetEvent() *cronosdb.Event }:
		name = r.GetEvent().GetTopic()
	case interface{ GetKeyspace() string }:
		key, name = spans.Keyspace, cmp.Or(r.GetKeyspace(), "default")
	default:
		if service == "etcdserverpb.KV" || service == "etcdserverpb.Lease" {
			key, name = spans.Keyspace, cmp.Or(strings.Join(metadata.ValueFromIncomingContext(ctx, "almanac-keyspace"),
				","), "default")
		}
	}
	if name == "" || catalogue.CheckName("name", name) != nil {
		return nil
	}
	return []attribute.KeyValue{key.String(name)}
}

// endSpan ends the span of a call. `reason` may be empty.
func (s *Server) endSpan(ctx context.Context, span trace.Span, code codes.Code, reason string) {
	span.SetAttributes(spans.Status.String(codeName(code)))
	if user := s.userOf(ctx); user != "" {
		span.SetAttributes(spans.User.String(user))
	}
	if code != codes.OK {
		spans.Fail(span, cmp.Or(reason, codeName(code)))
	}
	span.End()
}

// reasonOf returns the reason of an error of Almanac's API, or "" for other errors.
func reasonOf(err error) string {
	for _, d := range status.Convert(err).Details() {
		if detail, ok := d.(*almanacv1.ErrorDetail); ok {
			return detail.GetReason()
		}
	}
	return ""
}

// userOf returns the name of the authenticated user, or "" if there is none.
func (s *Server) userOf(ctx context.Context) string {
	if g := s.authorizer.Load(); g != nil {
		return g.UserName(ctx)
	}
	return ""
}
