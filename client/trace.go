package client

import (
	"context"
	"strings"

	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/client/internal/wire"
)

// SpanContext returns the OpenTelemetry span that published the event, from the event's header
// traceparent. Link the handler's span to it with trace.WithLinks. The result is not valid if the
// event has no such header.
func (e *Event) SpanContext() trace.SpanContext {
	for _, h := range e.Headers {
		if strings.EqualFold(h.Name, wire.TraceparentHeader) {
			carrier := propagation.MapCarrier{wire.TraceparentHeader: string(h.Value)}
			return trace.SpanContextFromContext(propagation.TraceContext{}.Extract(context.Background(), carrier))
		}
	}
	return trace.SpanContext{}
}
