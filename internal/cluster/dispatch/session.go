package dispatch

import (
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// SessionID identifies a delivery session. It consists of the gateway's node ID and a number that
// is unique on that node.
type SessionID struct {
	Gateway base.NodeID
	ID      uint64
}

// session is the link between a member and the partitions of one range.
type session struct {
	parent     *Dispatcher
	state      sessionState
	id         SessionID
	member     wire.Member
	name       string // that of a stream's client; empty for polls, each of which has its own
	topic      base.TopicID
	group      base.GroupID
	partitions []*partitionDispatcher
	granted    uint64 // total number of flow-control credits granted since the session opened
	sent       uint64 // number of deliveries since the session opened
	emitted    uint64 // like `sent`, but without the deliveries that still wait to be recorded
	unemitted  int    // the size of those deliveries, in bytes
	taken      uint64 // the application has taken every delivery numbered below this from its prefetch buffer
	refused    uint64 // every claim that has failed is numbered below this
	claimed    uint64 // the number of claims, which are the session's first deliveries
	unsettled  int    // deliveries that are in flight
	window     window
	// untaken lists the deliveries that the application has not yet taken from its prefetch buffer.
	// Some of their events may already be settled.
	untaken []*delivery
	// recent lists the taken deliveries that may not be recorded as such, in order of their
	// numbers.
	recent []*delivery
	// heartbeat is the highest SessionUpdate.Heartbeat received so far. That counter increases as
	// the application makes progress.
	heartbeat uint64
	// lastProgress is when the application last made progress. It is also reset when a delivery is
	// sent to a session that had none waiting, so that idle time does not count as a stall.
	lastProgress clock.Mono
	lastSeen     clock.Mono // when the gateway last refreshed or detached the session
	clientSilent bool       // see wire.SessionOpen
}

func (s *session) open() bool { return s.state < sessionAbsent }

// progressed notes that the session's application has made progress.
func (s *session) progressed(now clock.Mono) {
	s.lastProgress = now
	if s.state == sessionStalled {
		s.become(sessionActive)
	}
}

func (s *session) credit() int {
	// The events of a silent client would probably wait for a whole ack deadline.
	if s.state != sessionActive || s.clientSilent {
		return 0
	}
	if s.unemitted >= s.parent.opts.BatchBytes {
		return 0
	}
	if s.window.enabled() {
		return max(0, min(int(s.granted-s.sent), s.window.size+s.window.freed-s.unsettled))
	}
	return int(s.granted - s.sent)
}

func (s *session) responsive() bool {
	return s.window.probe == notProbed && s.state != sessionStalled && !s.clientSilent
}

func (s *session) idle() bool { return s.responsive() && s.credit() > 0 }

// Sessions returns the number of open sessions.
func (d *Dispatcher) Sessions() int { return len(d.sessions) }

// Open opens a subscriber's session, which starts with no flow-control credits. It does nothing if
// the session is already open. The caller must ensure that the consumer group g exists in all the
// given partitions.
func (d *Dispatcher) Open(
	now clock.Mono, r storage.Reader, id SessionID, parts []base.PartitionID, g base.GroupID,
) error {
	if d.session(id) != nil {
		return nil
	}
	s := &session{parent: d, id: id, group: g, lastSeen: now, partitions: make([]*partitionDispatcher, 0, len(parts))}
	for _, p := range parts {
		s.topic = p.Topic
		l, err := d.openPartition(r, p, g)
		if err != nil {
			d.drop(s, 0)
			return err
		}
		if !slices.Contains(s.partitions, l) { // the list `parts` may contain duplicates
			s.partitions = append(s.partitions, l)
		}
	}
	for _, l := range s.partitions {
		l.sessions = append(l.sessions, s)
	}
	d.sessions = append(d.sessions, s)
	return nil
}

// SessionUpdate is a gateway's report about an open session. Updates may be delayed or duplicated.
type SessionUpdate struct {
	Granted   uint64         // total number of flow-control credits granted since the session opened
	Taken     uint64         // the application has taken every delivery numbered below this from its prefetch buffer
	Heartbeat uint64         // a counter that increases as the application processes events, even those of other ranges
	Returned  []wire.Numbers // deliveries that never reached an application, to be redelivered
	Extended  []wire.Extension
	// Window, if not 0, limits the deliveries in flight. Unlike credits, it also counts the acks
	// that arrive through other gateways. The client of such a session does not report what its
	// application takes, and is assumed to process its deliveries in order.
	Window int
	// Ranges is the number of ranges that deliver to the client of a session with a window. If
	// there are several, Heartbeat counts the client's acks and nacks in all of them.
	Ranges int
	// Sent is the number of deliveries that this client has been sent from all those ranges.
	Sent         uint64
	Member       wire.Member
	Takers       []wire.Taker
	ClientSilent bool         // see wire.SessionOpen
	Answered     []wire.Claim // likewise
}

// Refresh applies a gateway's update to a session and keeps the session alive. It returns the
// number that the session's next delivery will have. ok is false if the session is not open. The
// ack deadline of a delivery starts when an update reports that the application has taken the
// delivery from its prefetch buffer.
func (d *Dispatcher) Refresh(now clock.Mono, id SessionID, n SessionUpdate) (next uint64, ok bool) {
	s := d.session(id)
	if s == nil {
		return 0, false
	}
	s.lastSeen = now
	if n.ClientSilent && !s.clientSilent {
		// Until about now, the application could take prefetched events without reporting that.
		s.lastProgress = now
	}
	s.clientSilent = n.ClientSilent
	if n.Heartbeat > s.heartbeat {
		s.heartbeat = n.Heartbeat
		s.progressed(now)
	}
	if len(n.Returned) > 0 {
		s.granted = s.sent // A gateway that lacks memory revokes its credits with a lower total.
	}
	s.granted = max(s.granted, n.Granted)
	s.window.update(&n)
	s.giveBack(n.Returned)
	levelRose := (s.member.ID == 0 && n.Member.ID != 0) || n.Member.Kind > s.member.Kind
	if levelRose {
		s.member = n.Member
		for _, del := range s.held() {
			d.record(del.item)
		}
	}
	if len(n.Takers) > 0 && n.Takers[0].Below == 0 {
		s.name = n.Takers[0].Name
	}
	d.take(now, s, n.Taken, n.Takers)
	d.extend(now, s, n.Extended)
	d.freePlaces(s, n.Answered)
	return s.emitted, true
}

// Return makes the given deliveries available to their consumer group again. Call it if this node
// has failed to send them to the session.
func (d *Dispatcher) Return(id SessionID, numbers ...wire.Numbers) {
	if s := d.session(id); s != nil {
		s.giveBack(numbers)
	}
}

// giveBack makes the events of the given deliveries available to the consumer group again. These
// deliveries never reached an application, so they do not count as delivery attempts.
func (s *session) giveBack(numbers []wire.Numbers) { giveBackFrom(s, &s.untaken, numbers) }

// giveBackFrom is like giveBack, for a list of the session's deliveries in order of their numbers.
func giveBackFrom(s *session, list *[]*delivery, numbers []wire.Numbers) {
	byNumber := func(del *delivery, n uint64) int { return cmp.Compare(del.number, n) }
	for _, n := range numbers {
		from, _ := slices.BinarySearchFunc(*list, n.From, byNumber)
		to, _ := slices.BinarySearchFunc(*list, n.To, byNumber)
		if from >= to {
			continue
		}
		for _, del := range (*list)[from:to] {
			if del.heldBy(s) {
				del.item.deliveries--
				del.item.owner.parent.limits.refund(del)
				del.item.owner.giveBack(del.item)
			}
		}
		*list = slices.Delete(*list, from, to)
	}
}

// Close ends a session, and immediately makes its unfinished events available to the consumer group
// again.
//
// The deliveries listed in `returned` never reached the subscriber, so they do not count as
// delivery attempts. Of the others, those numbered below `taken` reached the application, so they
// do count. Close reports whether the session was open.
func (d *Dispatcher) Close(id SessionID, returned []wire.Numbers, taken uint64) bool {
	s := d.session(id)
	if s == nil {
		return false
	}
	s.giveBack(returned)
	d.drop(s, taken)
	return true
}

// drop closes a session, and returns its events to the group. The application has taken the
// deliveries numbered below `taken`.
func (d *Dispatcher) drop(s *session, taken uint64) {
	held := s.held()
	if s.window.enabled() {
		for _, del := range held { // only the first can have crashed the client
			taken = min(taken, del.number+1)
		}
	}
	for _, del := range held {
		certain := del.state == deliveryHeld && !s.window.enabled()
		d.lost(del.item, certain || del.number < taken)
	}
	s.become(sessionClosed)
	for _, l := range s.partitions {
		d.dropIfIdle(l)
	}
}

// held returns the session's deliveries that are in flight, by partition and position.
func (s *session) held() (held []*delivery) {
	for _, l := range s.partitions {
		from := len(held)
		if from == s.unsettled {
			break
		}
		for _, it := range l.items {
			if it.flight != nil && it.flight.session == s {
				held = append(held, it.flight)
			}
		}
		slices.SortFunc(held[from:], func(a, b *delivery) int { return inOrder(a.item, b.item) })
	}
	return held
}

func (d *Dispatcher) session(id SessionID) *session {
	for _, s := range d.sessions {
		if s.id == id {
			return s
		}
	}
	return nil
}
