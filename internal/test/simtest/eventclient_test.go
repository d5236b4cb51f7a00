package simtest

import (
	"fmt"
	"hash/fnv"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/lincheck"
)

// eventBook is what clients know about events.
type eventBook struct {
	l     *load
	owed  map[eventFor]bool
	acked map[eventFor]bool
	got   map[eventFor]int // number of deliveries
	dead  map[eventFor]int // 1 if a group gave the event up
	// answered has the deliveries that groups have answered, or not in time. They may be settled
	// although no client knows it.
	answered map[eventFor]bool
	// cancelling counts the cancellations in flight, by event ID. They may have taken effect
	// although no client knows it.
	cancelling map[string]int
	nextID     int
	// waived has the cancelled events. A workflow can be cancelled before its publisher has an
	// answer.
	waived map[string]bool

	started bool // every group exists in every partition
	known   []knownEvent
	handles map[string]base.Position // of known events, by id
	moved   map[string]base.Position // where events stand that were moved
	moves   map[string]*moveHistory
	order   orderBook
}

// knownEvent is an event whose publish was acknowledged.
type knownEvent struct {
	id        string
	partition base.Partition
	handle    base.Position
}

// headersOf returns the headers of an event of the random workload. The seed makes a second publish
// count as the retry of a step, which stays a duplicate after a cancel.
func (w *World) headersOf(id string) []timeline.Header {
	return append(w.chatHeaders(id), timeline.Header{Name: timeline.HeaderSeed, Value: []byte(id)})
}

// refTo names an event of the random workload by its ID and its key.
func refTo(id string) timeline.Ref {
	return timeline.Ref{MessageID: id, KeyDigest: timeline.KeyDigest(orderingKey(id))}
}

type eventFor struct {
	id    string
	group base.GroupID
}

func (b *eventBook) init(l *load) {
	b.l = l
	b.owed, b.acked, b.got = make(map[eventFor]bool), make(map[eventFor]bool), make(map[eventFor]int)
	b.dead, b.answered = make(map[eventFor]int), make(map[eventFor]bool)
	b.moved, b.handles = make(map[string]base.Position), make(map[string]base.Position)
	b.moves, b.cancelling = make(map[string]*moveHistory), make(map[string]int)
	b.waived = make(map[string]bool)
	b.order = orderBook{w: l.w, lines: make(map[string][]*inLine)}
}

// lately returns an event that was published to a partition; nil if there is none among the last
// ones.
func (b *eventBook) lately(p base.Partition) *knownEvent {
	for i := len(b.known) - 1; i >= max(0, len(b.known)-30); i-- {
		if b.known[i].partition == p {
			return &b.known[i]
		}
	}
	return nil
}

// published records an acknowledged publish. Every group must get the event.
func (b *eventBook) published(id string) {
	if b.l.guards.skipped(id) || b.waived[id] {
		return
	}
	for _, g := range groups {
		if k := (eventFor{id, g}); !b.acked[k] {
			b.owed[k] = true
		}
	}
}

// cancelled records that groups need not get the event any more.
func (b *eventBook) cancelled(id string) {
	b.waived[id] = true
	for _, g := range groups {
		delete(b.owed, eventFor{id, g})
	}
}

func (b *eventBook) settled(id string, g base.GroupID) {
	k := eventFor{id, g}
	b.acked[k] = true
	delete(b.owed, k)
}

func eventID(id string) lincheck.EventID { return lincheck.EventID{Topic: topicName, ID: id} }

func groupName(g base.GroupID) string { return fmt.Sprintf("g%d", g) }

// topicPolicy lets events go soon after they fell due, if no group needs them any more.
var topicPolicy = base.TopicPolicy{Version: 1, RetentionMS: 1500}

// groupMaker sets the topic's policy in one range and creates the groups there, before any event is
// published.
type groupMaker struct {
	w      *World
	r      base.RangeID
	leader leaders
	done   int
	then   func()
}

func (m *groupMaker) idle() bool     { return m.done == len(groups) }
func (m *groupMaker) String() string { return fmt.Sprintf("the groups of range %d", m.r) }

func (m *groupMaker) begin() {
	body := &command.SetPolicy{Span: m.w.owner(keys.Partition(m.w.partitionsOf(m.r)[0])).Span, Policy: topicPolicy}
	if m.w.cfg.Limited {
		body.Policy.Partitions = partitions
	}
	m.w.propose(m.leader, body.Span.Start, command.Header{Kind: command.KindSetPolicy}, body, time.Second,
		func(_ *command.Result, err error) {
			if err != nil {
				m.w.after(m.w.backoff(), m.begin)
				return
			}
			m.make()
		})
}

func (m *groupMaker) make() {
	body := &timeline.CreateGroup{
		Group: groups[m.done], Start: timeline.Start{Rule: timeline.StartEarliest}, Policy: groupPolicy(groups[m.done]),
		Partitions: m.w.partitionsOf(m.r),
	}
	if m.w.cfg.Jobs != 0 {
		body.Policy.AckDeadlineMS = jobDeadline.Milliseconds()
	}
	if m.w.cfg.Limited && body.Group != orderedGroup {
		body.Policy.MaxInFlight, body.Policy.RateEvents = groupSlots, groupRate
	}
	if m.w.cfg.Keyed {
		body.Policy.Window, body.Policy.KeyInFlight = 12, 1
	}
	m.w.propose(m.leader, keys.Partition(body.Partitions[0]), command.Header{Kind: command.KindCreateGroup}, body,
		time.Second, func(_ *command.Result, err error) {
			if err == nil {
				if m.done++; m.idle() {
					m.then()
					return
				}
			}
			m.w.after(m.w.backoff(), m.make)
		})
}

// publisher publishes events that are due now or up to a few seconds later.
type publisher struct {
	w      *World
	id     int
	leader leaders
	busy   bool
}

func (p *publisher) idle() bool     { return !p.busy }
func (p *publisher) String() string { return fmt.Sprintf("publisher %d", p.id) }

func (p *publisher) next() {
	w := p.w
	if w.load.stopping {
		return
	}
	part := base.Partition(w.rng.IntN(partitions))
	var events []timeline.NewEvent
	for range 1 + w.rng.IntN(3) {
		w.load.events.nextID++
		e := timeline.NewEvent{MessageID: fmt.Sprintf("e%d", w.load.events.nextID), Payload: []byte("x")}
		e.OrderingKey = orderingKey(e.MessageID)
		e.Headers = w.headersOf(e.MessageID)
		switch w.rng.IntN(4) {
		case 0: // due now
		case 1:
			e.DelayMS = w.rng.Int64N(3000)
		default:
			e.DueMS = w.trueMS() + w.rng.Int64N(4000) - 200
		}
		if w.cfg.Transfers && w.chance(0.2) {
			w.load.guards.guard(&e, part)
		}
		events = append(events, e)
	}
	if old := w.load.events.lately(part); old != nil && w.chance(0.1) {
		events = append(events, timeline.NewEvent{
			MessageID: old.id, OrderingKey: orderingKey(old.id), Headers: w.headersOf(old.id), Payload: []byte("again"),
		})
	}
	p.busy = true
	asked, begun := w.trueMS(), w.load.latest
	h, batch := command.Header{Kind: command.KindPublish}, timeline.Batch{
		Partition: base.PartitionID{Topic: topic, Partition: part}, Events: events,
	}
	if w.chance(0.8) {
		h.Request = w.newRequest(p.id)
		batch.Parts = []timeline.Part{{Request: h.Request, Events: uint32(len(events))}}
	}
	w.propose(p.leader, keys.Partition(partition(part)), h, &timeline.Publish{Batches: []timeline.Batch{batch}},
		2*time.Second, func(res *command.Result, err error) {
			p.busy = false
			if err == nil {
				w.stamped(begun, res.Timestamp)
			}
			w.starved(err)
			for i := range events {
				p.answered(part, &events[i], i, asked, res, err)
			}
			w.after(w.eventPace()*w.between(5*time.Millisecond, 100*time.Millisecond), p.next)
		})
}

// answered records the result for one event. asked is true time before the publish.
func (p *publisher) answered(
	part base.Partition, e *timeline.NewEvent, i int, asked int64, res *command.Result, err error,
) {
	w := p.w
	// No honest oracle is further behind than this, so the event cannot be due earlier.
	due := max(e.DueMS, asked-honestOffset.Milliseconds()-slackMS+e.DelayMS)
	switch {
	case fault.KindOf(err) == fault.UnknownOutcome:
		if w.load.events.handles[e.MessageID] == (base.Position{}) {
			w.rec.Attempted(lincheck.Attempt{EventID: eventID(e.MessageID), DueMS: e.DueMS})
		}
		return
	case err != nil:
		return
	}
	pub := res.Published[i]
	if pub.Rejection != nil && pub.Rejection.Kind == fault.Locked { // a transaction is about to use the id or the key
		w.count.Refused++
		return
	}
	if known := w.load.events.handles[e.MessageID]; known != (base.Position{}) {
		w.count.Duplicates++
		if pub.Outcome != timeline.OutcomeDuplicate || pub.Handle != known {
			w.violated("invariant 13: the id of event %s is taken since %v, and was answered %+v",
				e.MessageID, known, pub)
		}
		return
	}
	w.tracef("publisher %d: %s in %d at %v", p.id, e.MessageID, part, pub.Position)
	w.count.Published++
	if pub.Outcome != timeline.OutcomePublished {
		w.violated("event %s is new and was answered %+v", e.MessageID, pub)
	}
	if e.DueMS != 0 && pub.Position.DueMS < e.DueMS {
		w.violated("invariant 3: event %s was asked for at %d and stands at %v", e.MessageID, due, pub.Position)
	}
	w.rec.Published(lincheck.Publish{
		EventID: eventID(e.MessageID), Partition: part, Position: pub.Position, Acked: w.rec.Now(),
	})
	w.load.events.published(e.MessageID)
	w.load.events.order.find(e.MessageID, part, pub.Position)
	w.load.events.known = append(w.load.events.known, knownEvent{e.MessageID, part, pub.Position})
	w.load.events.handles[e.MessageID] = pub.Position
}

// slackMS is how much the drift between two anchors of the oracle adds to the offset of its
// clock.
const slackMS = 20

// delivered checks a delivery that has reached the member's client.
func (m *member) delivered(d *wire.Delivery) {
	w := m.w
	if isReplaceable(d) {
		w.load.replacer.delivered(m.group, d)
		return
	}
	id, pos := d.Event.MessageID, d.Event.Position
	w.count.Delivered++
	w.load.events.got[eventFor{id, m.group}]++
	w.load.letters.delivered(w, eventFor{id, m.group}, d)
	w.load.guards.delivered(d)
	if now, ok := w.load.events.moved[id]; ok && pos.Seq < now.Seq {
		w.violated("event %s had moved to %v and was delivered at %v", id, now, pos)
	}
	if s := w.load.events.moves[id]; s != nil && pos.DueMS < s.dueMS {
		w.violated("invariant 3: event %s was moved to %d, and delivered at %v", id, s.dueMS, pos)
	}
	switch m.group {
	case orderedGroup:
		w.load.events.order.delivered(d)
	case restless:
		w.load.restless.delivered(id, d)
	}
	if d.Attempt > 1 {
		w.count.Repeated++
		w.load.events.answered[eventFor{id, m.group}] = true
	}
	w.tracef("member %d of group %d gets %s, attempt %d", m.id, m.group, id, d.Attempt)
	w.rec.Delivered(lincheck.Delivery{
		EventID: eventID(id), Group: memberOf(m.group, d), Partition: d.Partition.Partition, Position: pos,
		Attempt: int(d.Attempt), AtMS: w.trueMS(), At: w.rec.Now(), Joined: m.conn.joined,
	})
}

// answerSoon answers most deliveries, and lets the others miss their deadlines.
func (m *member) answerSoon(d *wire.Delivery) {
	w := m.w
	if m.holds || m.troubled(0.15) {
		return
	}
	w.after(w.between(time.Millisecond, 100*time.Millisecond), func() { m.answer(d) })
}

// answer acks a delivery, nacks it, or gives its event up.
func (m *member) answer(d *wire.Delivery) {
	w, id := m.w, d.Event.MessageID
	w.load.events.answered[eventFor{id, m.group}] = true
	switch {
	case isReplaceable(d):
		w.load.replacer.answer(m, d)
	case w.manual:
		m.ack(id, d, false)
	case poisonous(id, m.group) && m.exhausts(d):
		m.exhaust(d)
	case poisonous(id, m.group):
		m.refuse(id, d, timeline.FailureGiveUp, false)
	case w.chance(0.05):
		m.refuse(id, d, timeline.FailureNack, false)
	case m.group == groups[0] && timeline.IsWorkflow(d.Event.Headers):
		m.runChat(d)
	case m.isWorkflow(id):
		m.runWorkflow(d)
	default:
		m.ack(id, d, false)
	}
}

// poisonous says whether no member of a group can handle an event.
func poisonous(id string, g base.GroupID) bool {
	h := fnv.New32a()
	_, _ = fmt.Fprint(h, id, g)
	return h.Sum32()%20 == 0 && g != restless
}

// refuse nacks an event, or gives it up.
func (m *member) refuse(id string, d *wire.Delivery, kind timeline.FailureKind, again bool) {
	w, pos := m.w, d.Event.Position
	if m.group == orderedGroup && kind == timeline.FailureGiveUp {
		w.load.events.order.settles(d)
	}
	body := &timeline.Settle{Batches: []timeline.SettleBatch{{Partition: d.Partition, Group: m.group,
		Generation: d.Generation, Failures: []timeline.Failure{
			{Position: pos, Kind: kind, Attempt: d.Attempt, Member: m.subscriber.Member.ID},
		}}}}
	w.propose(m.leader, keys.Partition(d.Partition), command.SettleHeader(body), body, 2*time.Second,
		func(res *command.Result, err error) {
			if err != nil {
				w.after(w.backoff(), func() { m.refuse(id, d, kind, true) })
				return
			}
			m.refused(d, kind, again, res.Outcomes[0])
		})
}

// refused checks the outcome of a nack or a give-up.
func (m *member) refused(d *wire.Delivery, kind timeline.FailureKind, again bool, o timeline.Outcome) {
	w := m.w
	id := d.Event.MessageID
	givesUp := kind == timeline.FailureGiveUp
	w.tracef("group %d refuses attempt %d of %s: %d", m.group, d.Attempt, id, o)
	m.worker.answered(d, o)
	switch {
	case o == timeline.Locked:
		w.after(w.backoff(), func() { m.refuse(id, d, kind, again) })
	case o == timeline.Dead && givesUp:
		w.load.events.dead[eventFor{id, m.group}] = 1
		w.load.events.settled(id, m.group)
		w.rec.Acked(lincheck.Ack{EventID: eventID(id), Group: groupName(m.group), At: w.rec.Now()})
	case o == timeline.Already && givesUp:
		// It is dead and the answer got lost, or it was cancelled. If only a deadline was quicker,
		// it comes again.
		w.load.events.settled(id, m.group)
	case o == timeline.Retrying && kind == timeline.FailureNack, o == timeline.Already:
	case o == timeline.Expired:
		// No client resets the first group, so there only a later delivery makes a refusal expire,
		// and the event is not settled.
		w.load.jobs.rejected(m.group, d, again && givesUp)
		m.expired(d, again && m.group != groups[0])
	default:
		w.violated("a refusal of %s by group %d, which was delivered, was answered %d", id, m.group, o)
	}
}

// expired takes the answer that a delivery counts no more: the ordered group has another
// generation, or a later delivery. Then the event comes again, unless an earlier try settled it.
func (m *member) expired(d *wire.Delivery, again bool) {
	m.w.count.Expired++
	if again {
		m.w.load.events.settled(d.Event.MessageID, m.group)
	}
}

func (m *member) ack(id string, d *wire.Delivery, again bool) {
	w := m.w
	if w.cfg.Transfers && m.group == groups[0] {
		m.consume(id, d)
		return
	}
	if m.group == orderedGroup {
		w.load.events.order.settles(d)
	}
	body := &timeline.Settle{Batches: []timeline.SettleBatch{{
		Partition: d.Partition, Group: m.group, Generation: d.Generation, Acks: []base.Position{d.Event.Position},
		Attempts: []uint32{d.Attempt},
	}}}
	w.propose(m.leader, keys.Partition(d.Partition), command.Header{Kind: command.KindSettle}, body, 2*time.Second,
		func(res *command.Result, err error) {
			if err != nil { // an earlier attempt may have settled it, and another one does no harm
				w.after(w.backoff(), func() { m.ack(id, d, true) })
				return
			}
			m.worker.answered(d, res.Outcomes[0])
			switch res.Outcomes[0] {
			case timeline.Locked:
				w.after(w.backoff(), func() { m.ack(id, d, again) })
			case timeline.Done, timeline.Already, timeline.Dead:
				w.count.Acked++
				w.load.events.settled(id, m.group)
				if m.group == restless {
					delete(w.load.restless.again, id)
				}
				if !d.Replayed {
					w.rec.Acked(lincheck.Ack{EventID: eventID(id), Group: memberOf(m.group, d), At: w.rec.Now()})
				}
			case timeline.Expired:
				if m.group == groups[0] {
					w.violated("an ack of %s for group %d is expired, and nobody reset the group", id, m.group)
				}
				w.load.jobs.rejected(m.group, d, again)
				m.expired(d, again)
			default:
				w.violated("an ack of %s for group %d, which was delivered, was answered %d",
					id, m.group, res.Outcomes[0])
			}
		})
}
