package wire

import (
	"encoding/binary"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// SessionOpen opens a hand-out session at a range's orderer (E7). The range is the
// Call's, the gateway its sender. The Call is answered by SessionOpened; open sessions are
// refreshed by it.
type SessionOpen struct {
	Session    uint64 // chosen by the gateway, unique there
	Topic      base.TopicID
	Partitions []base.Partition
	Group      base.GroupID
	Granted    uint64 // how many events may be handed out, from the session's beginning on
	Refresh    bool   // the session was open before: refuse if it is not
	Taken      uint64 // the application has taken all deliveries below this number
	Returned   []Numbers
	Extended   []Extension
	// rises when the application takes an event of any range, or asks for more time; 0: not known.
	// Only for nodes from command.TakenLevel on
	Heartbeat uint64
}

// Extension moves the deadline of a delivery.
type Extension struct {
	Partition base.Partition
	Position  base.Position
	ByMS      int64 // from now
}

// Numbers are deliveries of a session, from a number up to another one exclusive.
type Numbers struct{ From, To uint64 }

// Append implements Body.
func (x *SessionOpen) Append(b []byte) []byte {
	b = codec.AppendNumbers(b, x.Session, uint64(x.Topic))
	b = codec.AppendList(b, x.Partitions, func(b []byte, p *base.Partition) []byte {
		return binary.AppendUvarint(b, uint64(*p))
	})
	b = codec.AppendNumbers(b, uint64(x.Group), x.Granted)
	b = codec.AppendBool(b, x.Refresh)
	b = binary.AppendUvarint(b, x.Taken)
	b = codec.AppendList(appendNumbers(b, x.Returned), x.Extended, func(b []byte, e *Extension) []byte {
		return binary.AppendVarint(codec.AppendPosition(binary.AppendUvarint(b, uint64(e.Partition)), e.Position),
			e.ByMS)
	})
	if x.Heartbeat > 0 {
		b = binary.AppendUvarint(b, x.Heartbeat)
	}
	return b
}

func appendNumbers(b []byte, list []Numbers) []byte {
	return codec.AppendList(b, list, func(b []byte, n *Numbers) []byte {
		return codec.AppendNumbers(b, n.From, n.To)
	})
}

func decodeNumbers(d *codec.Reader) []Numbers {
	return codec.List(d, 2, func(d *codec.Reader, n *Numbers) { n.From, n.To = d.Uvarint(), d.Uvarint() })
}

// Decode implements Body.
func (x *SessionOpen) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Session = d.Uvarint()
	x.Topic = base.TopicID(d.Uvarint())
	x.Partitions = codec.List(&d, 1, func(d *codec.Reader, p *base.Partition) { *p = base.Partition(d.Uint32()) })
	x.Group = base.GroupID(d.Uvarint())
	x.Granted = d.Uvarint()
	x.Refresh = d.Bool()
	x.Taken = d.Uvarint()
	x.Returned = decodeNumbers(&d)
	x.Extended = codec.List(&d, 4, func(d *codec.Reader, e *Extension) {
		e.Partition, e.Position, e.ByMS = base.Partition(d.Uint32()), d.Position(), d.Varint()
	})
	if d.Len() > 0 {
		if x.Heartbeat = d.Uvarint(); x.Heartbeat == 0 {
			d.Fail("it has an empty pulse")
		}
	}
	return d.End("SessionOpen")
}

// Spans returns the partitions as spans of keys.
func (x *SessionOpen) Spans() []base.Span {
	spans := make([]base.Span, len(x.Partitions))
	for i, p := range x.Partitions {
		spans[i] = base.PointSpan(keys.Partition(base.PartitionID{Topic: x.Topic, Partition: p}))
	}
	return spans
}

// SessionOpened answers SessionOpen.
type SessionOpened struct {
	Next  uint64 // number of the next delivery: all below were sent before this answer
	Pause Pause  // why the session gets nothing new of some partition
}

// Pause says why a group gets nothing new. On the wire; never renumber.
type Pause uint8

// Reasons.
const (
	NotPaused  Pause = 0
	Paused     Pause = 1 // somebody paused the group
	WindowFull Pause = 2 // too many events are acked above one that is not
	RetryFull  Pause = 3 // too many events are to be tried again
	MemoryFull Pause = 4 // the orderer's node remembers too many events of all groups
	Pauses     Pause = 5 // how many there are
)

// String returns the reason's name in metrics.
func (p Pause) String() string {
	if p >= Pauses {
		return "unknown"
	}
	return [Pauses]string{"running", "paused", "window_full", "retry_full", "memory"}[p]
}

// Append implements Body.
func (x *SessionOpened) Append(b []byte) []byte {
	return append(binary.AppendUvarint(b, x.Next), byte(x.Pause))
}

// Decode implements Body.
func (x *SessionOpened) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Next, x.Pause = d.Uvarint(), Pause(d.Byte())
	return d.End("SessionOpened")
}

// DeliveryStatus says how the members of a group get on in a partition, as its orderer knows.
type DeliveryStatus struct {
	Partition base.Partition
	Members   uint32 // subscriptions that can get its events
	InFlight  uint32 // events that members have, and that are not settled
	Pause     Pause  // why they get nothing new
}

// Flight says that a member of a group has an event.
type Flight struct {
	Group   base.GroupID
	SinceMS int64 // since then
	UntilMS int64 // must be acked until then; 0: the member's application has not taken it
}

// DeliveryStatuses answers MethodDeliveryStatuses.
type DeliveryStatuses struct {
	Partitions []DeliveryStatus // how the group of Status gets on in each partition
	Flights    []Flight         // the groups whose members have the event of Find
}

// Append implements Body.
func (x *DeliveryStatuses) Append(b []byte) []byte {
	b = codec.AppendList(b, x.Partitions, func(b []byte, h *DeliveryStatus) []byte {
		return append(codec.AppendNumbers(b, uint64(h.Partition), uint64(h.Members), uint64(h.InFlight)), byte(h.Pause))
	})
	return codec.AppendList(b, x.Flights, func(b []byte, f *Flight) []byte {
		return binary.AppendVarint(binary.AppendVarint(binary.AppendUvarint(b, uint64(f.Group)), f.SinceMS), f.UntilMS)
	})
}

// Decode implements Body.
func (x *DeliveryStatuses) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Partitions = codec.List(&d, 4, func(d *codec.Reader, h *DeliveryStatus) {
		h.Partition, h.Members, h.InFlight, h.Pause = base.Partition(d.Uint32()), d.Uint32(), d.Uint32(),
			Pause(d.Byte())
	})
	x.Flights = codec.List(&d, 3, func(d *codec.Reader, f *Flight) {
		f.Group, f.SinceMS, f.UntilMS = base.GroupID(d.Uvarint()), d.Varint(), d.Varint()
	})
	return d.End("HandOuts")
}

// SessionClose closes a session: its unacked deliveries return to the group.
type SessionClose struct {
	Session  uint64
	Returned []Numbers // these never reached the member
	Left     bool      // the member left in order; only gateways that don't know Taken say so
	Taken    uint64    // the application has taken all deliveries below this number, and no others; or AllTaken
}

// AllTaken says that the application may have taken all deliveries. It is not encoded, and all that
// a node below command.TakenLevel understands.
const AllTaken = math.MaxUint64

// Append implements Body.
func (x *SessionClose) Append(b []byte) []byte {
	b = codec.AppendBool(appendNumbers(binary.AppendUvarint(b, x.Session), x.Returned), x.Left)
	if x.Taken != AllTaken {
		b = binary.AppendUvarint(b, x.Taken)
	}
	return b
}

// Decode implements Body.
func (x *SessionClose) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Session = d.Uvarint()
	x.Returned, x.Left, x.Taken = decodeNumbers(&d), d.Bool(), AllTaken
	if d.Len() > 0 {
		if x.Taken = d.Uvarint(); x.Taken == AllTaken {
			d.Fail("it tells that all was taken")
		}
	}
	return d.End("SessionClose")
}

// SessionEvents hands out events.
type SessionEvents struct {
	First      uint64 // the first delivery's running number in the session, to see a gap
	Deliveries []Delivery
}

// Delivery is one event handed out.
type Delivery struct {
	Partition  base.PartitionID
	Generation uint64 // of the group; acks and nacks repeat it
	Attempt    uint32 // 1 the first time; nacks repeat it
	Failures   uint32 // nacks and missed deadlines before
	DeadlineMS int64  // time to ack it once the application has taken it
	Replayed   bool   // the group had settled the event before, and is to handle it again
	Event      timeline.Event
}

// Append implements Body.
func (x *SessionEvents) Append(b []byte) []byte {
	return codec.AppendList(binary.AppendUvarint(b, x.First), x.Deliveries, func(b []byte, d *Delivery) []byte {
		b = codec.AppendNumbers(b, uint64(d.Partition.Topic), uint64(d.Partition.Partition), d.Generation,
			uint64(d.Attempt), uint64(d.Failures), uint64(d.DeadlineMS))
		return appendEvent(codec.AppendBool(b, d.Replayed), &d.Event)
	})
}

// Decode implements Body.
func (x *SessionEvents) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.First = d.Uvarint()
	x.Deliveries = codec.List(&d, 16, func(d *codec.Reader, y *Delivery) {
		y.Partition.Topic = base.TopicID(d.Uvarint())
		y.Partition.Partition = base.Partition(d.Uint32())
		y.Generation, y.Attempt, y.Failures, y.DeadlineMS = d.Uvarint(), d.Uint32(), d.Uint32(), int64(d.Uvarint())
		y.Replayed = d.Bool()
		decodeEvent(d, &y.Event)
	})
	return d.End("SessionEvents")
}

// SessionEnd says that the orderer ended a session, and why.
type SessionEnd struct {
	Fault *fault.Error // nil: as asked
}

// Append implements Body.
func (x *SessionEnd) Append(b []byte) []byte { return codec.AppendFault(b, x.Fault) }

// Decode implements Body.
func (x *SessionEnd) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Fault = d.Fault()
	return d.End("SessionEnd")
}

// appendEvent appends an event.
func appendEvent(b []byte, e *timeline.Event) []byte {
	b = timeline.AppendHandle(codec.AppendPosition(b, e.Position), e.Handle, e.Position)
	b = append(codec.AppendNumbers(b, uint64(e.Revision)), byte(e.Flags))
	b = codec.AppendBytes(b, e.MessageID)
	b = codec.AppendBytes(b, e.OrderingKey)
	b = timeline.AppendHeaders(b, e.Headers)
	return timeline.AppendOnlyIf(codec.AppendBytes(b, e.Payload), e)
}

func decodeEvent(d *codec.Reader, e *timeline.Event) {
	e.Position = d.Position()
	e.Handle = timeline.ReadHandle(d, e.Position)
	e.Revision = base.Timestamp(d.Uvarint())
	e.Flags = timeline.Flags(d.Byte())
	e.MessageID = d.Text()
	e.OrderingKey = d.Bytes()
	e.Headers = timeline.ReadHeaders(d)
	e.Payload = d.Bytes()
	timeline.ReadOnlyIf(d, e)
}
