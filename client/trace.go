package client

import (
	"context"
	"strings"

	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"
	"google.golang.org/grpc/metadata"
)

const traceparentHeader = "traceparent"

// traceparent returns the W3C trace context of the span in ctx, or "" if there is none.
func traceparent(ctx context.Context) string {
	if !trace.SpanContextFromContext(ctx).IsValid() {
		return ""
	}
	carrier := propagation.MapCarrier{}
	propagation.TraceContext{}.Inject(ctx, carrier)
	return carrier[traceparentHeader]
}

// withTraceparent adds the trace context of ctx to the metadata of a unary call.
func withTraceparent(ctx context.Context) context.Context {
	if value := traceparent(ctx); value != "" {
		return metadata.AppendToOutgoingContext(ctx, traceparentHeader, value)
	}
	return ctx
}

// SpanContext returns the OpenTelemetry span that published the event, from the event's header
// traceparent. Link the handler's span to it with trace.WithLinks. The result is not valid if the
// event has no such header.
func (e *Event) SpanContext() trace.SpanContext {
	for _, h := range e.Headers {
		if strings.EqualFold(h.Name, traceparentHeader) {
			carrier := propagation.MapCarrier{traceparentHeader: string(h.Value)}
			return trace.SpanContextFromContext(propagation.TraceContext{}.Extract(context.Background(), carrier))
		}
	}
	return trace.SpanContext{}
}
