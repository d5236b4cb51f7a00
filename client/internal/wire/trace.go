package wire

import (
	"context"

	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/metadata"
)

// TraceparentHeader carries the trace context of a call or an event.
const TraceparentHeader = "traceparent"

// Traceparent returns the W3C trace context of the span in ctx, or "" if there is none.
func Traceparent(ctx context.Context) string {
	if !trace.SpanContextFromContext(ctx).IsValid() {
		return ""
	}
	carrier := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(ctx, carrier)
	return carrier[TraceparentHeader]
}

// WithTraceparent adds the trace context of ctx to the metadata of a unary call.
func WithTraceparent(ctx context.Context) context.Context {
	if value := Traceparent(ctx); value != "" {
		return metadata.AppendToOutgoingContext(ctx, TraceparentHeader, value)
	}
	return ctx
}
