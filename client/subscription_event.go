package client

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"time"

	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/trace"

	"github.com/almanacdb/almanac/client/internal/wire"
	"github.com/almanacdb/almanac/internal/core/history"
)

// Event is an event as a subscription receives it. Each redelivery produces a new Event.
type Event struct {
	Topic       string
	Partition   uint32
	Position    Position // the event's position in its partition; Position.DueMS is its due time
	MessageID   string
	OrderingKey []byte
	Headers     []Header
	Payload     []byte
	// Attempt counts the deliveries of this event to the group, including this one. The cluster may
	// not have recorded every delivery, so a value of 1 does not guarantee that this is the first
	// delivery.
	Attempt  uint32
	Replayed bool // the group had already processed this event, and a replay or redrive sent it again
	// Failures is the number of earlier deliveries that were nacked or missed their deadline. A new
	// step resets it, once no other is in flight. A handler with concurrent steps should therefore
	// read it only before, inside or after them.
	Failures   uint32
	ReceivedAt time.Time // arrival time, by this machine's clock
	// Unanswered is the number of earlier deliveries whose member went away or missed the deadline.
	Unanswered uint32

	group      string
	groupID    uint64 // 0 if the application has made up the event
	generation uint64 // the consumer group's generation, a number that increases each time the group is reset
	taken      uint64 // how many events the application received from the subscription before this one
	job        *job   // nil unless a worker runs the event

	expiresIn time.Duration // from ReceivedAt; 0 if the event does not expire
}

// Lateness returns the time between the event's due time and its arrival at the client. It is
// negative if this machine's clock is behind the cluster's time.
func (e *Event) Lateness() time.Duration {
	return e.ReceivedAt.Sub(time.UnixMilli(e.Position.DueMS))
}

// Task returns the name of the event's task or workflow, or "" if it has none.
func (e *Event) Task() string {
	return strings.TrimPrefix(headerValue(e.Headers, headerTask), history.TaskPrefix)
}

// IsWorkflow reports whether the event is the job of a [Workflow].
func (e *Event) IsWorkflow() bool {
	return strings.HasPrefix(headerValue(e.Headers, headerTask), history.TaskPrefix)
}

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

func (e *Event) id() wire.EventID {
	key := wire.AckKey{Partition: e.Partition, Generation: e.generation}
	return wire.EventID{AckKey: key, DueMS: e.Position.DueMS, Sequence: e.Position.Sequence}
}

// name identifies an event in messages.
func (e *Event) name() string {
	return cmp.Or(e.MessageID, fmt.Sprintf("%d/%v", e.Partition, e.Position))
}
