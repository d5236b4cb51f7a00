// Package cronos serves CronosDB's gRPC API. It translates the calls to package events and stores
// nothing, so the events, topics and consumer groups are Almanac's ordinary ones.
package cronos

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Options configure a Server.
type Options struct {
	Events    *events.Gateway
	Placement func(context.Context, *wire.PlacementRequest) (*wire.PlacementReply, error)
	Now       func() time.Time // reads the wall clock
	// Timestamp fetches a fresh timestamp from the oracle.
	Timestamp func(context.Context) (base.Timestamp, error)
	// UpdateDeliveries is the handler of almanac.v1, without authorization. It checks that a
	// delivery ID belongs to the named topic and group.
	UpdateDeliveries func(
		context.Context, *almanacv1.UpdateDeliveriesRequest,
	) (*almanacv1.UpdateDeliveriesResponse, error)
	// Status converts a *fault.Error to a gRPC status error.
	Status        func(context.Context, error) error
	Authorizer    *auth.Authorizer
	MemoryLimiter *admission.MemoryLimiter
	Metrics       Metrics
	Limits        Limits
	// TimerResolution is the granularity of the node's timers for due events.
	TimerResolution time.Duration
	// Level returns the cluster's feature level.
	Level func() uint32
}

// Limits are the node's limits, which apply in addition to CronosDB's.
type Limits struct {
	PayloadBytes, BatchBytes, BatchEvents int
	MaxScheduleAhead                      time.Duration
}

// Metrics counts events.
type Metrics interface {
	CountPublished(accepted, duplicate, failed int)
	CountDelivered(topic, group string, deliveries *almanacv1.Deliveries)
	CountSettled(topic, group string, results []*almanacv1.Settled)
}

// Server serves the API. It is safe for concurrent use.
type Server struct {
	opts     Options
	events   *events.Gateway
	layouts  layoutCache
	settings settingsCache
	members  members
	stopping context.Context
	stop     context.CancelFunc
}

// New returns a Server.
func New(o Options) *Server {
	s := &Server{opts: o, events: o.Events}
	s.stopping, s.stop = context.WithCancel(context.Background())
	return s
}

// Register adds the three services to r.
func (s *Server) Register(r grpc.ServiceRegistrar) {
	r = &auth.Registrar{ServiceRegistrar: r, Authorizer: s.opts.Authorizer, Methods: Methods, Status: s.Status}
	cronosdb.RegisterEventServiceServer(r, &eventServer{Server: s})
	cronosdb.RegisterPartitionServiceServer(r, &partitionServer{Server: s})
	cronosdb.RegisterConsumerGroupServiceServer(r, &groupServer{Server: s})
}

// Stop ends all streams, because clients would otherwise keep them open.
func (s *Server) Stop() { s.stop() }

// eventServer implements EventService.
type eventServer struct {
	*Server
	cronosdb.UnsafeEventServiceServer
}

// Status converts an error to a gRPC status error. The message includes the remedy, because
// CronosDB's clients do not read Almanac's error details.
func (s *Server) Status(ctx context.Context, err error) error {
	if f := (*fault.Error)(nil); errors.As(err, &f) {
		explained := fault.New(f.Kind, "%s", describe(f))
		explained.Remedy, explained.RetryAfterMS = f.Remedy, f.RetryAfterMS
		err = explained
	}
	return s.opts.Status(ctx, err)
}

// describe returns the text of an error with its remedy.
func describe(err error) string {
	f := apimsg.AsFault(err)
	return validText(strings.TrimSuffix(f.Error()+"; "+f.Remedy, "; "))
}

// validText replaces invalid UTF-8, with which a message could not be sent.
func validText(s string) string { return strings.ToValidUTF8(s, "\uFFFD") }

// isRejection reports whether an error concerns the request, and not the state of the cluster. A
// response reports such an error with success = false.
func isRejection(err error) bool {
	switch fault.KindOf(err) {
	case fault.Invalid, fault.TooLarge, fault.NotFound, fault.AlreadyExists, fault.QuotaExceeded, fault.RateLimited,
		fault.DiskFull:
		return true
	}
	return false
}

// serveStream runs the handler of a stream with a context that also ends when the server stops.
func (s *Server) serveStream(stream grpc.ServerStream, handle func(context.Context) error) error {
	ctx, cancel := context.WithCancel(stream.Context())
	defer cancel()
	defer context.AfterFunc(s.stopping, cancel)()
	err := handle(ctx)
	if err != nil && s.stopping.Err() != nil {
		err = fault.New(fault.Stopped, "the node is shutting down")
	}
	return s.Status(ctx, err)
}

const (
	// partitionKey is the entry of an event's metadata that selects its partition.
	partitionKey = "partition_key"
	// idHeader is the last header of an event that was published with allow_duplicate, and holds
	// its message ID.
	idHeader = "cronos-message-id"
)

// splitID returns the message ID of a stored event, and its headers without idHeader.
func splitID(e *timeline.Event) (id string, headers []timeline.Header) {
	if last := len(e.Headers) - 1; e.MessageID == "" && last >= 0 && e.Headers[last].Name == idHeader {
		return string(e.Headers[last].Value), e.Headers[:last]
	}
	return e.MessageID, e.Headers
}

// eventOf converts a stored event, for sending only. The result shares the payload.
func eventOf(topic string, p base.Partition, e *timeline.Event) *cronosdb.Event {
	id, headers := splitID(e)
	to := &cronosdb.Event{
		MessageId: validText(id), ScheduleTs: e.Position.DueMS, Payload: e.Payload, Topic: topic,
		CreatedTs: e.Revision.Millis(), Offset: int64(e.Position.Seq), PartitionId: int32(p),
		Term: termOf(p, e.Position),
	}
	to.ProtoReflect().SetUnknown(encodeMeta(headers))
	return to
}

// encodeMeta returns the encoding of an event's field `meta`. The protobuf library handles maps by
// reflection, which costs more than all other fields together, but it simply copies unknown fields.
func encodeMeta(headers []timeline.Header) (b []byte) {
	const metaField, keyField, valueField = 5, 1, 2
	for _, h := range headers {
		if timeline.IsHiddenHeader(h.Name) {
			continue
		}
		key, value := validText(h.Name), validText(string(h.Value))
		size := protowire.SizeTag(keyField) + protowire.SizeBytes(len(key)) +
			protowire.SizeTag(valueField) + protowire.SizeBytes(len(value))
		b = slices.Grow(b, protowire.SizeTag(metaField)+protowire.SizeBytes(size))
		b = protowire.AppendVarint(protowire.AppendTag(b, metaField, protowire.BytesType), uint64(size))
		b = protowire.AppendString(protowire.AppendTag(b, keyField, protowire.BytesType), key)
		b = protowire.AppendString(protowire.AppendTag(b, valueField, protowire.BytesType), value)
	}
	return b
}
