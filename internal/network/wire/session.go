package wire

import (
	"encoding/binary"
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// SessionOpen opens a delivery session, through which a range's leader sends events to a gateway
// (E7). The gateway sends this message to the range's leader, with the range ID in Call.Range. It
// sends the message again to refresh an open session. The response is a SessionOpened.
type SessionOpen struct {
	Session    uint64 // the session ID; chosen by the gateway, and unique among its sessions
	Topic      base.TopicID
	Partitions []base.Partition
	Group      base.GroupID
	Granted    uint64 // flow control: how many deliveries the leader may send in total during the session
	Refresh    bool   // set to refresh an existing session; the leader rejects a refresh if the session has ended
	Taken      uint64 // the application has received all deliveries numbered below this value
	Returned   []Numbers
	Extended   []Extension
	// Heartbeat is a counter that shows that the subscribing application is alive. It increases
	// whenever the application receives an event, from any range, or extends an ack deadline. 0
	// means unknown.
	Heartbeat uint64
	// Window, if not 0, limits the session's deliveries that are neither acked nor failed.
	Window uint32
	// Ranges is the number of ranges from which the client receives events. It is sent only with a
	// Window. If it is above 1, Heartbeat is the sum of their SessionOpened.Answers.
	Ranges uint32
	// Sent is the number of deliveries that the client has been sent from all those ranges.
	Sent uint64
	// The remaining fields are sent only with a Member.ID.
	Member Member
	// Claims are the deliveries from the member's earlier sessions that may not be recorded as
	// taken. They become the first deliveries of this session. A refresh has none.
	Claims []Claim
	Takers []Taker // covers the deliveries by which Taken has grown
	// ClientSilent is set if the client has stopped pinging.
	ClientSilent bool
	// Answered lists deliveries that no longer count against the Window, because the gateway has
	// received their acks or nacks. It requires feature level 10.
	Answered []Claim
}

// Extension extends the ack deadline of a delivery.
type Extension struct {
	Partition base.Partition
	Position  base.Position
	ByMS      int64 // the new deadline, in ms from now
}

// Numbers is the interval [From, To) of delivery numbers in a session.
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
	windowed := x.Window > 0 || x.Ranges > 0 || x.Sent > 0 || x.Member.ID != 0
	if x.Heartbeat > 0 || windowed {
		b = binary.AppendUvarint(b, x.Heartbeat)
	}
	if windowed {
		b = codec.AppendNumbers(b, uint64(x.Window), uint64(x.Ranges), x.Sent)
	}
	if x.Member.ID != 0 {
		b = codec.AppendList(appendClaims(appendMember(b, x.Member), x.Claims), x.Takers,
			func(b []byte, t *Taker) []byte { return codec.AppendBytes(binary.AppendUvarint(b, t.Below), t.Name) })
		if x.ClientSilent || len(x.Answered) > 0 {
			b = codec.AppendBool(b, x.ClientSilent)
		}
		if len(x.Answered) > 0 {
			b = appendClaims(b, x.Answered)
		}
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
		last := d.Uvarint()
		if x.Heartbeat = last; d.Len() > 0 {
			x.Window, x.Ranges, x.Sent = d.Uint32(), d.Uint32(), d.Uvarint()
			last = uint64(x.Window|x.Ranges) | x.Sent
		}
		if d.Len() > 0 {
			x.Member, x.Claims = decodeMember(&d), decodeClaims(&d)
			x.Takers = codec.List(&d, 2, func(d *codec.Reader, t *Taker) { t.Below, t.Name = d.Uvarint(), d.Text() })
			last = x.Member.ID
		}
		if d.Len() > 0 {
			x.ClientSilent = d.Bool()
			if d.Len() > 0 {
				x.Answered = decodeClaims(&d)
				last = min(last, uint64(len(x.Answered)))
			} else if !x.ClientSilent {
				last = 0
			}
		}
		if last == 0 {
			d.Fail("the last of the optional fields must not be 0")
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

// SessionOpened is the response to SessionOpen.
type SessionOpened struct {
	Next  uint64 // number of the next delivery; all earlier ones were sent before this response
	Pause Pause  // set if at least one of the session's partitions has paused the delivery of new events
	// Answers counts the acks and nacks of the session's deliveries, if the session has a window.
	Answers uint64
	// Recorded is set if the session has a Member.ID. The deliveries numbered below it need no
	// claim.
	Recorded uint64
	Limited  bool // the group has a limit for all partitions together
	// More is set if the leader expects to use more of the session's credits without waiting for a
	// new event.
	More bool
	// Stale is set if the claim of a prefetched delivery has failed, so that the client must not
	// start it.
	Stale bool
}

// Pause is the reason why a consumer group receives no new events. The values are sent on the wire;
// never renumber them.
type Pause uint8

// These are the reasons for a pause.
const (
	NotPaused  Pause = 0
	Paused     Pause = 1 // a user paused the group
	WindowFull Pause = 2 // too many events have been acked ahead of the oldest unacked event
	RetryFull  Pause = 3 // the group's retry list is full
	MemoryFull Pause = 4 // the leader's node has reached its limit on events tracked for all groups together
	Pauses     Pause = 5 // the number of Pause values; not itself a reason
)

// These values name the flow limit that holds events back. They appear only in a DeliveryStatus,
// and Pauses does not count them, because such a group is making progress.
const (
	RateLimited     Pause = 16
	InFlightLimited Pause = 17
	KeyLimited      Pause = 18
)

// String returns the reason's label value in metrics.
func (p Pause) String() string {
	if p >= Pauses {
		return "unknown"
	}
	return [Pauses]string{"running", "paused", "window_full", "retry_full", "memory"}[p]
}

// Append implements Body.
func (x *SessionOpened) Append(b []byte) []byte {
	b = append(binary.AppendUvarint(b, x.Next), byte(x.Pause))
	flagged := x.Limited || x.More || x.Stale
	if x.Answers > 0 || x.Recorded > 0 || flagged {
		b = binary.AppendUvarint(b, x.Answers)
	}
	if x.Recorded > 0 || flagged {
		b = binary.AppendUvarint(b, x.Recorded)
	}
	if flagged {
		b = codec.AppendBool(b, x.Limited)
	}
	if x.More || x.Stale {
		b = codec.AppendBool(b, x.More)
	}
	if x.Stale {
		b = codec.AppendBool(b, true)
	}
	return b
}

// Decode implements Body.
func (x *SessionOpened) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Next, x.Pause = d.Uvarint(), Pause(d.Byte())
	lastIsZero := false
	for _, number := range [...]*uint64{&x.Answers, &x.Recorded} {
		if d.Len() > 0 {
			*number = d.Uvarint()
			lastIsZero = *number == 0
		}
	}
	for _, flag := range [...]*bool{&x.Limited, &x.More, &x.Stale} {
		if d.Len() > 0 {
			*flag = d.Bool()
			lastIsZero = !*flag
		}
	}
	if lastIsZero {
		d.Fail("the last of the optional fields must not be 0")
	}
	return d.End("SessionOpened")
}

// DeliveryStatus is the delivery state of a consumer group in one partition, as the range's leader
// sees it.
type DeliveryStatus struct {
	Partition base.Partition
	Members   uint32 // subscriptions that can receive the partition's events
	InFlight  uint32 // events that were delivered to members but not yet acked or nacked
	Pause     Pause  // the reason why delivery of new events is paused, or NotPaused
}

// Flight describes an in-flight event: it was delivered to a member of a consumer group, and has
// not been acked or nacked yet.
type Flight struct {
	Group   base.GroupID
	SinceMS int64 // the time of the delivery
	UntilMS int64 // the ack deadline; 0 if the member's application has not received the event yet
}

// DeliveryStatuses is the response to the RPC MethodDeliveryStatuses.
type DeliveryStatuses struct {
	Partitions []DeliveryStatus // set only if the request has EventRead.Status: the group's state in each partition
	Flights    []Flight         // set only if the request has EventRead.Find: the in-flight deliveries of that event
	Job        *Explanation     // set only if the request has EventRead.Records, which must name one position
}

// Append implements Body.
func (x *DeliveryStatuses) Append(b []byte) []byte {
	b = codec.AppendList(b, x.Partitions, func(b []byte, h *DeliveryStatus) []byte {
		return append(codec.AppendNumbers(b, uint64(h.Partition), uint64(h.Members), uint64(h.InFlight)), byte(h.Pause))
	})
	b = codec.AppendList(b, x.Flights, func(b []byte, f *Flight) []byte {
		return binary.AppendVarint(binary.AppendVarint(binary.AppendUvarint(b, uint64(f.Group)), f.SinceMS), f.UntilMS)
	})
	if x.Job == nil {
		return b
	}
	return appendExplanation(b, x.Job)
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
	if d.Len() > 0 {
		x.Job = readExplanation(&d)
	}
	return d.End("DeliveryStatuses")
}

// SessionClose closes a session. Its unacked events become available to the group again.
type SessionClose struct {
	Session  uint64
	Returned []Numbers // deliveries that never reached the group member
	Left     bool      // the member left gracefully; sent only by older gateways, which do not send Taken
	// Taken tells which deliveries the application has received: exactly those numbered below
	// Taken. The special value AllTaken means that it may have received all of them.
	Taken uint64
	// Keep is set if the member keeps its events, because it will open another session.
	Keep bool
}

// AllTaken is a special value of SessionClose.Taken. It means that the application may have
// received every delivery. It is encoded by omitting the field.
const AllTaken = math.MaxUint64

// Append implements Body.
func (x *SessionClose) Append(b []byte) []byte {
	b = codec.AppendBool(appendNumbers(binary.AppendUvarint(b, x.Session), x.Returned), x.Left)
	if x.Taken != AllTaken || x.Keep {
		b = binary.AppendUvarint(b, x.Taken)
	}
	if x.Keep {
		b = codec.AppendBool(b, true)
	}
	return b
}

// Decode implements Body.
func (x *SessionClose) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Session = d.Uvarint()
	x.Returned, x.Left, x.Taken = decodeNumbers(&d), d.Bool(), AllTaken
	if d.Len() > 0 {
		x.Taken = d.Uvarint()
		last := x.Taken != AllTaken
		if d.Len() > 0 {
			last = d.Bool()
			x.Keep = last
		}
		if !last {
			d.Fail("the last of the optional fields must not have its default value")
		}
	}
	return d.End("SessionClose")
}

// SessionEvents delivers a batch of events from a range's leader to a gateway.
type SessionEvents struct {
	First      uint64 // number of the batch's first delivery; lets the gateway detect lost batches
	Deliveries []Delivery
}

// Delivery is one delivery of an event to a consumer group.
type Delivery struct {
	Partition  base.PartitionID
	Generation uint64 // the consumer group's generation; acks and nacks must include this value
	Attempt    uint32 // 1 for the event's first delivery; a nack must include this value
	Failures   uint32 // number of earlier nacks and missed ack deadlines
	DeadlineMS int64  // time allowed for the ack, counted from when the application receives the event
	Replayed   bool   // the group has already processed the event, but must process it again
	Event      timeline.Event
	// Unanswered is the number of earlier deliveries whose member went away or missed the ack
	// deadline.
	Unanswered uint32
	// ExpiresInMS is how long the event may still wait for its attempt to start; 0 means forever.
	// It requires timeline.JobHeadersLevel.
	ExpiresInMS int64
}

func (x *SessionEvents) hasExpiry() bool {
	return slices.ContainsFunc(x.Deliveries, func(d Delivery) bool { return d.ExpiresInMS != 0 })
}

func (x *SessionEvents) hasUnanswered() bool {
	return slices.ContainsFunc(x.Deliveries, func(d Delivery) bool { return d.Unanswered > 0 })
}

// Append implements Body.
func (x *SessionEvents) Append(b []byte) []byte {
	b = codec.AppendList(binary.AppendUvarint(b, x.First), x.Deliveries, func(b []byte, d *Delivery) []byte {
		b = codec.AppendNumbers(b, uint64(d.Partition.Topic), uint64(d.Partition.Partition), d.Generation,
			uint64(d.Attempt), uint64(d.Failures), uint64(d.DeadlineMS))
		return appendEvent(codec.AppendBool(b, d.Replayed), &d.Event)
	})
	expires := x.hasExpiry()
	if expires || x.hasUnanswered() {
		for i := range x.Deliveries {
			b = binary.AppendUvarint(b, uint64(x.Deliveries[i].Unanswered))
		}
	}
	if expires {
		for i := range x.Deliveries {
			b = binary.AppendVarint(b, x.Deliveries[i].ExpiresInMS)
		}
	}
	return b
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
	if d.Len() > 0 {
		for i := range x.Deliveries {
			x.Deliveries[i].Unanswered = d.Uint32()
		}
		if !x.hasUnanswered() && d.Len() == 0 {
			d.Fail("the optional counts of unanswered deliveries must not all be 0")
		}
	}
	if d.Len() > 0 {
		for i := range x.Deliveries {
			x.Deliveries[i].ExpiresInMS = d.Varint()
		}
		if !x.hasExpiry() {
			d.Fail("the optional expiries of deliveries must not all be 0")
		}
	}
	return d.End("SessionEvents")
}

// SessionEnd notifies a gateway that the leader has ended a session.
type SessionEnd struct {
	Fault *fault.Error // the reason; nil if the gateway requested the end
}

// Append implements Body.
func (x *SessionEnd) Append(b []byte) []byte { return codec.AppendFault(b, x.Fault) }

// Decode implements Body.
func (x *SessionEnd) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Fault = d.Fault()
	return d.End("SessionEnd")
}

// appendEvent appends the wire encoding of an event to b.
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
