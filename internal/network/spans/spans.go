// Package spans has what the layers of a node share to create OpenTelemetry spans: attribute names,
// the W3C traceparent format, and the rule for recording errors.
//
// A node starts a span only if it is sampled, so that other requests cost nothing. Spans must not
// contain keys, values, payloads, message IDs or credentials.
package spans

import (
	"context"
	"strings"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Header is the name of the gRPC metadata, HTTP header and event header with a trace context.
const Header = "traceparent"

// These are the attributes of spans. docs/operating/tracing.md describes them.
const (
	Method     attribute.Key = "rpc.method"
	Status     attribute.Key = "rpc.response.status_code"
	Reason     attribute.Key = "error.type"
	User       attribute.Key = "user.name"
	Keyspace   attribute.Key = "almanac.keyspace"
	Topic      attribute.Key = "almanac.topic"
	Group      attribute.Key = "almanac.group"
	Range      attribute.Key = "almanac.range"
	Node       attribute.Key = "almanac.node"
	TargetNode attribute.Key = "almanac.target_node"
	Attempt    attribute.Key = "almanac.attempt"
	LatenessMS attribute.Key = "almanac.lateness_ms"
)

// Parse decodes a traceparent. The result is not valid if the text is malformed.
func Parse(traceparent string) trace.SpanContext {
	if traceparent == "" {
		return trace.SpanContext{}
	}
	carrier := propagation.MapCarrier{Header: traceparent}
	return trace.SpanContextFromContext(propagation.TraceContext{}.Extract(context.Background(), carrier))
}

// Format encodes a traceparent. It returns "" if s is not valid.
func Format(s trace.SpanContext) string {
	carrier := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(trace.ContextWithSpanContext(context.Background(), s), carrier)
	return carrier[Header]
}

// Sampled reports whether ctx belongs to a request that is being traced.
func Sampled(ctx context.Context) bool { return trace.SpanContextFromContext(ctx).IsSampled() }

// Detach returns a context that continues the trace of ctx, but has neither its deadline nor its
// other values.
func Detach(ctx context.Context) context.Context {
	if s := trace.SpanContextFromContext(ctx); s.IsSampled() {
		return trace.ContextWithSpanContext(context.Background(), s)
	}
	return context.Background()
}

// End ends a span. It records the reason of an error but not its text, which may quote a key.
func End(s trace.Span, err error) {
	if err != nil {
		Fail(s, fault.As(err).Kind.String())
	}
	s.End()
}

// Fail marks a span as failed. The reason must not contain user data.
func Fail(s trace.Span, reason string) {
	s.SetAttributes(Reason.String(reason))
	s.SetStatus(codes.Error, reason)
}

// IsTraceparent reports whether a header of an event is the one that Header names.
func IsTraceparent(h timeline.Header) bool { return strings.EqualFold(h.Name, Header) }
