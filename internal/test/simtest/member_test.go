package simtest

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/membertime"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/session"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// member receives the events of a range through some gateway, as a member of a group. The protocol
// is the product's session.Machine. The member supplies what package subscription does in a node:
// timers, calls, a buffer and credits.
type member struct {
	w          *World
	id         int
	group      base.GroupID
	leader     leaders
	via        *node      // the gateway to use; nil for any
	holds      bool       // it acks nothing
	worker     *jobWorker // nil unless the member runs jobs
	subscriber *session.Subscriber
	machine    *session.Machine
	retired    bool // it opens no further session
	conn       *connection
}

// connection is a member's way to a leader during one session. It implements sessions.Sink.
type connection struct {
	m           *member
	id          uint64
	gw          *node
	life        int // of the gateway
	r           base.RangeID
	at          base.NodeID   // the node that was asked for the session
	joined      time.Duration // when the session was requested
	limit       session.Limit
	buffer      []bufferedDelivery
	refreshes   int // counts them, so that only the timer of the latest one acts
	refreshing  bool
	respondedAt clock.Mono // 0 until the leader has confirmed the session
}

type bufferedDelivery struct {
	*wire.Delivery
	number uint64
}

// credits is how many events a member asks a range for.
const credits = 25

func (w *World) newSubscriber(g base.GroupID, kind timeline.MemberKind) *session.Subscriber {
	w.load.identities++
	return &session.Subscriber{Topic: topic, Group: g, Member: wire.Member{ID: w.load.identities, Kind: kind}}
}

// newMember returns a member without a worker, whose application takes each event at once.
func (w *World) newMember(id int, g base.GroupID, r base.RangeID) *member {
	var partitions []base.Partition
	for _, p := range w.partitionsOf(r) {
		partitions = append(partitions, p.Partition)
	}
	s := w.newSubscriber(g, timeline.BoundMember)
	if p := w.cfg.Mutation; p != nil && p.anonymous {
		s.Member.ID = 0
	}
	machine := s.NewMachine(partitions, nil, "")
	return &member{w: w, id: id, group: g, leader: make(leaders), subscriber: s, machine: machine}
}

// anonymous reports whether the member has no ID; see Mutation.anonymous.
func (m *member) anonymous() bool { return m.subscriber.Member.ID == 0 }

// open opens a session at the node that the member believes to lead its range.
func (m *member) open() {
	w := m.w
	if m.retired {
		return
	}
	if m.worker == nil {
		m.subscriber.Member.Reconnects++ // Each session may use another gateway.
	}
	gw := m.via
	if gw == nil {
		gw = w.anyNode()
	}
	c := &connection{m: m, gw: gw, life: gw.life, r: m.followSplit(), joined: w.rec.Now(), limit: m.drawLimit()}
	if gw.up {
		c.at = m.leader.pick(w, c.r)
		gw.deliver(func() { c.id = gw.store.Sessions().Open(c) })
	}
	if c.id == 0 || !c.alive() { // The gateway is paused or has died.
		if gw.up {
			gw.dropInbox()
		}
		w.after(w.backoff(), m.open)
		return
	}
	m.conn = c
	if m.anonymous() { // It claims nothing from its earlier sessions.
		m.machine = m.subscriber.NewMachine(m.machine.Partitions(), nil, "")
	}
	m.machine.Open(c.id)
	c.refresh()
}

// followSplit returns the member's range, and gives up the partitions that this range has lost.
func (m *member) followSplit() base.RangeID {
	partitions := m.machine.Partitions()
	d := m.w.owner(keys.Partition(partition(partitions[0])))
	for i, p := range partitions {
		if d.Span.ContainsKey(keys.Partition(partition(p))) {
			continue
		}
		rest := m.machine.Split(i)
		if m.worker != nil { // Otherwise World.learn has started new members for those partitions.
			m.worker.startMember(rest)
		}
		break
	}
	return d.Range
}

// troubled reports, with a probability, that the gateway is short of memory or of credits.
func (m *member) troubled(p float64) bool { return !m.w.manual && !m.w.load.stopping && m.w.chance(p) }

func (m *member) drawLimit() session.Limit {
	limit := session.NoLimit()
	if m.troubled(0.1) {
		limit.Ahead = 1 + m.w.rng.Uint64N(4)
		limit.Revoke = m.w.chance(0.5)
	}
	return limit
}

// reset gives up the session and opens another one.
func (m *member) reset() {
	m.close(true)
	m.w.after(m.w.backoff(), m.open)
}

// close ends the session, if there is one. With keep, the member asks to keep its events.
func (m *member) close(keep bool) {
	c := m.conn
	if c == nil {
		return
	}
	message := m.abandon(keep)
	if !c.alive() {
		return
	}
	c.gw.deliver(func() {
		c.gw.store.Sessions().Close(c.id)
		c.gw.peers.Call(c.at, wire.MethodSessionClose, c.r, message.Append(nil), time.Second, func([]byte, error) {})
	})
}

// abandon ends the session without telling its leader, and returns the message that would do so.
func (m *member) abandon(keep bool) wire.SessionClose {
	for _, b := range m.conn.buffer {
		m.machine.Discard(b.number)
	}
	m.conn = nil
	return m.machine.Close(keep && !m.anonymous())
}

// refreshIfNeeded sends a refresh if the machine asks for one, and none is in flight.
func (m *member) refreshIfNeeded() {
	c := m.conn
	if c != nil && !c.refreshing && m.machine.NeedsRefresh(c.limit) {
		c.refresh()
	}
}

// alive reports whether the gateway's process still exists.
func (c *connection) alive() bool { return c.gw.up && c.gw.life == c.life }

// current reports whether the member still has this session.
func (c *connection) current() bool { return c.m.conn == c }

// grant tops the member's credits up.
func (m *member) grant() {
	if missing := credits - m.machine.Unused() - m.machine.Buffered(); missing > 0 {
		m.machine.Grant(missing)
	}
}

// refresh opens the session at the leader, or refreshes it.
func (c *connection) refresh() {
	m := c.m
	w := m.w
	if !c.alive() {
		m.reset()
		return
	}
	m.grant()
	request := m.machine.NextRefresh(c.limit, false)
	c.refreshing = true
	c.refreshes++
	sentAt := w.mono()
	w.ask(c.gw, c.at, wire.MethodSessionOpen, c.r, request.Append(nil), func(b []byte, err error) {
		if !c.current() {
			return
		}
		var response wire.SessionOpened
		if err == nil {
			err = response.Decode(b)
		}
		if err != nil {
			c.refreshFailed(err)
			return
		}
		c.refreshing = false
		c.respondedAt = w.mono()
		m.machine.Refreshed(&request, &response)
		if m.worker != nil {
			m.worker.refreshed(m, request.Partitions, sentAt)
		}
		c.refreshAfter(w.between(300*time.Millisecond, 900*time.Millisecond))
		m.refreshIfNeeded()
	})
}

// refreshAfter refreshes the session after a time, unless something else has done so by then.
func (c *connection) refreshAfter(d time.Duration) {
	refreshes := c.refreshes
	c.m.w.after(d, func() {
		if c.current() && c.refreshes == refreshes {
			c.refresh()
		}
	})
}

func (c *connection) refreshFailed(err error) {
	m := c.m
	w := m.w
	kind := fault.KindOf(err)
	opening := c.respondedAt == 0
	groupMissing := opening && kind == fault.NotFound
	if groupMissing || kind == fault.Invalid || kind == fault.Internal {
		w.violated("member %d of group %d cannot open a session: %v", m.id, m.group, err)
	}
	// A gateway keeps the session with a slow leader, unless it has heard of another leader.
	maybeSlow := !opening && kind == fault.Unavailable && w.mono().Sub(c.respondedAt) < membertime.LeaderSilence
	if maybeSlow && m.troubled(0.5) {
		c.refreshAfter(w.backoff())
		return
	}
	m.leader.learn(c.r, err)
	m.reset()
}

// Deliver implements sessions.Sink.
func (c *connection) Deliver(first uint64, deliveries []wire.Delivery) {
	m := c.m
	c.later(func() {
		if !m.machine.Expects(c.id, first) {
			return
		}
		kept := len(deliveries)
		if m.troubled(0.02) {
			kept = m.w.rng.IntN(kept)
		}
		m.machine.Deliver(first, len(deliveries), kept)
		for i := range kept {
			c.buffer = append(c.buffer, bufferedDelivery{&deliveries[i], first + uint64(i)})
		}
		if m.troubled(0.05) {
			m.w.after(m.w.between(0, 20*time.Millisecond), c.endHold)
		} else {
			c.passBuffered()
		}
		if m.troubled(0.02) { // A wrong hint about the leader ends the session at the worst moment.
			m.reset()
		}
		m.refreshIfNeeded()
	})
}

// End implements sessions.Sink.
func (c *connection) End(why *fault.Error) {
	c.later(func() {
		if why != nil {
			c.m.leader.learn(c.r, why)
		}
		c.m.machine.End(c.id)
		c.m.reset()
	})
}

// later continues outside of the process, if the process and the session still exist then. The
// delay is no longer than that of a response, so that no response overtakes a delivery.
func (c *connection) later(f func()) {
	c.m.w.after(10*time.Microsecond, func() {
		if c.alive() && c.current() {
			f()
		}
	})
}

// endHold ends a time in which the client had no credits. Either it has new ones, or the buffered
// deliveries return to the group.
func (c *connection) endHold() {
	m := c.m
	if !c.alive() || !c.current() {
		return
	}
	if m.w.chance(0.5) {
		for _, b := range c.buffer {
			m.machine.Return(b.number)
		}
		c.buffer = nil
	}
	c.passBuffered()
	m.refreshIfNeeded()
}

// passBuffered passes all buffered deliveries to the client.
func (c *connection) passBuffered() {
	m := c.m
	for _, b := range c.buffer {
		m.machine.Pass(b.number, b.Delivery, "")
		m.delivered(b.Delivery)
		if m.worker != nil {
			m.worker.receive(m, b.Delivery, b.number)
		} else {
			m.subscriber.Take(1)
			m.answerSoon(b.Delivery)
		}
	}
	c.buffer = nil
	if m.machine.Unused() < credits/2 {
		m.grant()
	}
}
