package clienttest

import (
	"errors"
	"io"
	"math"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// count returns the number of events in a group for which the predicate `fits` returns true.
func (s *Server) count(topic, group string, fits func(*progress) bool) (n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	g, err := s.group(topic, group)
	if err != nil {
		return 0
	}
	for _, p := range g.events {
		if fits(p) {
			n++
		}
	}
	return n
}

// Acked returns how many events a group has acked. Events before the group's start position count
// as acked.
func (s *Server) Acked(topic, group string) int {
	return s.count(topic, group, func(p *progress) bool {
		return p.standing == almanacv1.EventStanding_EVENT_STANDING_ACKED
	})
}

// HandedOut returns how many events the members of a group have received and not acked.
func (s *Server) HandedOut(topic, group string) int {
	return s.count(topic, group, func(p *progress) bool { return p.holder != nil })
}

// Redeliver redelivers all unacked events of a group, as happens after a leader change. The streams
// of the group's members stay open.
func (s *Server) Redeliver(topic, group string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	g := s.topics[topic].groups[group]
	for _, p := range g.events {
		p.holder = nil
	}
	g.t.wake()
}

// session is the server's state for one Subscribe stream.
type session struct {
	s            *Server
	t            *topic
	g            *group
	credits      uint32
	reportsTaken bool     // the client reports how many deliveries its application has started to process
	claimed      []*event // deliveries that are still in the client's prefetch buffer, in order
	taken        uint64   // number of deliveries that the application has started to process
	// movedMS is when the group member last made progress. A member makes progress when it starts
	// to process an event, extends a deadline, or receives a delivery while idle.
	movedMS int64
	// stalled is set when the server takes prefetched events back from this group member. The
	// member then receives no more events until it makes progress.
	stalled       bool
	held          []*almanacv1.Delivery // deliveries that the client has neither acked nor nacked, in order
	pauseNotified bool                  // the client has been notified that the group is paused

	opened  time.Time
	sending sync.Mutex
	stream  almanacv1.Events_SubscribeServer
}

// Subscribe implements Events.
func (s *Server) Subscribe(stream almanacv1.Events_SubscribeServer) error {
	broken := s.broken()
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	open := first.GetOpen()
	if s.Faults.Open != nil {
		if err := s.Faults.Open(open); err != nil {
			return err
		}
	}
	x, err := s.join(stream, open)
	if err != nil {
		return err
	}
	defer x.release()
	opened := &almanacv1.SubscribeOpened{
		Partitions: x.t.info.GetPartitions(), AckTimeoutMs: uint32(x.g.info.GetPolicy().GetAckDeadlineMs()),
		KeepsEvents: true, KeepsUntilDeadline: true,
	}
	if err := x.send(&almanacv1.SubscribeResponse{
		Response: &almanacv1.SubscribeResponse_Opened{Opened: opened},
	}); err != nil {
		return err
	}
	if s.Faults.Notice != nil {
		if err := x.send(&almanacv1.SubscribeResponse{
			Response: &almanacv1.SubscribeResponse_Notice{Notice: s.Faults.Notice()},
		}); err != nil {
			return err
		}
	}
	ended := make(chan error, 1)
	go func() { ended <- x.listen() }()
	for {
		response, changed, next, err := x.take()
		if err == nil && response != nil {
			err = x.send(response)
		}
		if err != nil {
			return err
		}
		select {
		case <-changed:
		case <-next:
		case <-broken:
			return errBroken
		case err := <-ended:
			return err
		}
	}
}

func (s *Server) join(stream almanacv1.Events_SubscribeServer, open *almanacv1.SubscribeOpen) (*session, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	t, err := s.topic(open.GetTopic())
	if err != nil {
		return nil, err
	}
	requested := &almanacv1.GroupPolicy{Mode: open.GetMode()}
	proto.Merge(requested, open.GetPolicy())
	if open.GetMode() != 0 && requested.GetMode() != open.GetMode() {
		return nil, invalid("the subscription's mode must match the mode in the group policy that it specifies")
	}
	g := t.groups[open.GetGroup()]
	if g == nil {
		start := &almanacv1.GroupStart{Rule: open.GetStart()}
		if g, err = s.newGroup(t, open.GetGroup(), start, requested); err != nil {
			return nil, err
		}
	}
	requested.Paused = nil
	if p, err := policy(g.info.GetPolicy(), requested); err != nil || !proto.Equal(p, g.info.GetPolicy()) {
		return nil, invalid("the group already exists with a different policy")
	}
	g.members++
	x := &session{
		s: s, t: t, g: g, credits: open.GetCredits(), reportsTaken: open.GetTellsTaken(), stream: stream,
		opened: time.Now(),
	}
	for _, held := range open.GetHeld() {
		x.claim(held)
	}
	return x, nil
}

// claim gives the session a delivery from an earlier stream, unless the event has moved on.
func (x *session) claim(held *almanacv1.HeldEvent) {
	i, ok := x.t.search(held.GetPosition())
	if !ok || held.GetGeneration() != x.g.generations[held.GetPartition()] {
		return
	}
	p := x.g.at(x.t.events[i])
	if !p.settled() && p.attempts == held.GetAttempt() && p.failed < p.attempts {
		p.holder = x
	}
}

func (x *session) send(r *almanacv1.SubscribeResponse) error {
	x.sending.Lock()
	defer x.sending.Unlock()
	return x.stream.Send(r)
}

// release gives the session's unacked events back to the group, for redelivery.
func (x *session) release() {
	x.s.mu.Lock()
	defer x.s.mu.Unlock()
	x.g.members--
	for e, p := range x.g.events {
		if p.holder != x {
			continue
		}
		p.holder = nil
		// An extension starts the deadline too, and may arrive before the report of the take.
		if slices.Contains(x.claimed, e) && p.untilMS == 0 {
			x.g.uncount(p)
		} else if policy := x.g.info.GetPolicy(); p.attempts-p.untaken >= policy.GetMaxDeliveries() {
			x.g.deadLetter(e, almanacv1.DeadReason_DEAD_REASON_DELIVERIES)
		}
	}
	x.t.wake()
}

// uncount removes one delivery from an event's delivery count. It is used when the client
// prefetched the event but never passed it to the application.
func (g *group) uncount(p *progress) {
	if g.info.GetPolicy().GetMode() == almanacv1.GroupMode_GROUP_MODE_ORDERED {
		p.untaken++ // the next delivery still needs a new attempt number
	} else {
		p.attempts--
	}
}

// reclaimStalled takes a prefetched event away from a stalled group member, if session x can
// receive the event instead. A member is stalled if, for a whole ack deadline, it has neither
// passed an event to its application nor extended a deadline. reclaimStalled returns the time at
// which to check again, or 0.
func (x *session) reclaimStalled(p *progress, now int64) (soonest int64) {
	h := p.holder
	if h == nil || h == x || p.untilMS > 0 {
		return 0
	}
	if until := h.movedMS + x.g.info.GetPolicy().GetAckDeadlineMs(); until > now {
		return until
	}
	if x.credits > 0 && !x.stalled {
		h.stalled, p.holder = true, nil
		// The stalled member h may still process its prefetched copy of the event, so the next
		// delivery needs a new attempt number.
		p.untaken++
	}
	return 0
}

// take returns the next response to send, or nil if there is nothing to send. A response holds
// deliveries or a notice. The caller should call take again when either of the returned channels
// fires. take fails if the group was deleted.
func (x *session) take() (r *almanacv1.SubscribeResponse, changed <-chan struct{}, next <-chan time.Time, err error) {
	x.s.mu.Lock()
	defer x.s.mu.Unlock()
	if x.g.deleted {
		return nil, nil, nil, notFound("the group was deleted")
	}
	events, soonest := x.deliveries(time.Now().UnixMilli())
	if paused := x.g.info.GetPolicy().GetPaused(); paused && !x.pauseNotified {
		r = &almanacv1.SubscribeResponse{
			Response: &almanacv1.SubscribeResponse_Notice{
				Notice: Error(codes.Unavailable, "unavailable", "the group is paused"),
			},
		}
	} else if len(events) > 0 {
		r = &almanacv1.SubscribeResponse{
			Response: &almanacv1.SubscribeResponse_Deliveries{Deliveries: &almanacv1.Deliveries{Events: events}},
		}
	}
	x.pauseNotified = x.g.info.GetPolicy().GetPaused()
	if soonest != math.MaxInt64 {
		next = time.After(time.Until(time.UnixMilli(soonest)))
	}
	return r, x.t.changed, next, nil
}

// deliveries returns the events to deliver now. It also returns the earliest time at which more
// events could become deliverable.
func (x *session) deliveries(now int64) (out []*almanacv1.Delivery, soonest int64) {
	soonest = math.MaxInt64
	x.s.evaluateGuards()
	due := x.t.due()
	if len(due) < len(x.t.events) {
		soonest = x.t.events[len(due)].GetPosition().GetDueMs()
	}
	policy := x.g.info.GetPolicy()
	earlier := map[string]bool{} // ordering keys for which an earlier event is not yet acked or dead-lettered
	for _, e := range due {
		p, key := x.g.at(e), string(e.GetOrderingKey())
		if p.holder != nil && p.untilMS > 0 && p.untilMS <= now {
			x.g.fail(e, &almanacv1.Nack{Error: "no ack came before the deadline"})
		}
		if until := x.reclaimStalled(p, now); until > 0 {
			soonest = min(soonest, until)
		}
		done := p.settled()
		waits := policy.GetMode() == almanacv1.GroupMode_GROUP_MODE_ORDERED && earlier[key]
		earlier[key] = earlier[key] || key != "" && !done
		switch {
		case done || waits:
		case p.holder != nil:
			if p.untilMS > 0 {
				soonest = min(soonest, p.untilMS)
			}
		case p.nextMS > now:
			soonest = min(soonest, p.nextMS)
		case x.credits > 0 && !x.stalled && !policy.GetPaused():
			out = append(out, x.deliver(e, p, now))
		}
	}
	if !x.reportsTaken {
		x.took(x.taken + uint64(len(x.claimed)))
	}
	return out, soonest
}

// deliver assigns an event to the session, and returns the delivery to send to the client.
func (x *session) deliver(e *event, p *progress, now int64) *almanacv1.Delivery {
	if x.credits--; len(x.claimed) == 0 {
		x.movedMS = now
	}
	p.holder, p.sinceMS, p.untilMS = x, now, 0
	d := proto.CloneOf(e.Delivery)
	d.Unanswered = p.attempts - min(p.attempts, p.untaken+p.nacks)
	p.attempts++
	d.Attempt, d.Failures, d.Replayed = p.attempts, p.failures, p.replayed
	d.Generation, d.DeadlineMs = x.g.generations[e.GetPartition()], x.g.info.GetPolicy().GetAckDeadlineMs()
	d.Id = deliveryID(d)
	x.claimed, x.held = append(x.claimed, e), append(x.held, d)
	return d
}

// took handles a client's report that its application has started to process n deliveries in total.
// It starts the ack deadlines of those deliveries. The caller must hold mu.
func (x *session) took(n uint64) {
	for x.taken < n && len(x.claimed) > 0 {
		if p := x.g.at(x.claimed[0]); p.holder == x && p.untilMS == 0 {
			p.untilMS = time.Now().UnixMilli() + x.g.info.GetPolicy().GetAckDeadlineMs()
		}
		x.claimed = x.claimed[1:]
		x.taken++
		x.movedMS, x.stalled = time.Now().UnixMilli(), false
	}
}

// listen handles credits and acks until the client half-closes the stream. It responds to every ack
// before it returns.
func (x *session) listen() error {
	var working sync.WaitGroup
	for {
		r, err := x.stream.Recv()
		if errors.Is(err, io.EOF) {
			working.Wait()
			if x.s.Faults.Leave != nil {
				x.s.Faults.Leave()
			}
			return nil
		}
		if err != nil {
			return err
		}
		if c := r.GetCredit(); c != nil {
			x.s.mu.Lock()
			x.credits += c.GetCredits()
			if x.reportsTaken {
				x.took(c.GetTaken())
			}
			x.t.wake()
			x.s.mu.Unlock()
		}
		if r.GetPing() != nil {
			pong := &almanacv1.SubscribePing{Token: uint64(time.Since(x.opened).Milliseconds())}
			_ = x.send(&almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_Pong{Pong: pong}})
		}
		for _, nack := range r.GetNacks().GetNacks() {
			results := &almanacv1.AckResults{Results: []*almanacv1.AckResult{x.nack(nack)}}
			_ = x.send(&almanacv1.SubscribeResponse{
				Response: &almanacv1.SubscribeResponse_AckResults{AckResults: results},
			})
		}
		for _, ack := range r.GetAcks().GetAcks() {
			working.Go(func() {
				results := &almanacv1.AckResults{Results: []*almanacv1.AckResult{x.ack(ack)}}
				// Ignore the error: if the stream is broken, the next receive fails too.
				_ = x.send(&almanacv1.SubscribeResponse{
					Response: &almanacv1.SubscribeResponse_AckResults{AckResults: results},
				})
			})
		}
	}
}

func (x *session) ack(ack *almanacv1.Ack) *almanacv1.AckResult {
	if x.s.Faults.Ack != nil {
		if result := x.s.Faults.Ack(ack); result != nil {
			result.AckId = ack.GetAckId()
			return result
		}
	}
	x.s.mu.Lock()
	defer x.s.mu.Unlock()
	if ack.GetUpTo() != nil {
		ack = x.upTo(ack)
	}
	result := x.settle(ack, x.acked)
	if x.ordered() {
		x.t.wake() // the ack unblocks later events with the same ordering keys
	}
	return result
}

func (x *session) ordered() bool {
	return x.g.info.GetPolicy().GetMode() == almanacv1.GroupMode_GROUP_MODE_ORDERED
}

// mayAck returns the outcome that an ack would have, without applying it.
func (x *session) mayAck(_ *event, p *progress, attempt uint32) almanacv1.AckOutcome {
	if x.ordered() && attempt != p.attempts {
		return almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED
	}
	return almanacv1.AckOutcome_ACK_OUTCOME_DONE
}

// acked applies an ack.
func (x *session) acked(e *event, p *progress, attempt uint32) almanacv1.AckOutcome {
	outcome := x.mayAck(e, p, attempt)
	if outcome == almanacv1.AckOutcome_ACK_OUTCOME_DONE {
		p.holder, p.standing = nil, almanacv1.EventStanding_EVENT_STANDING_ACKED
	}
	return outcome
}

// nack applies a nack.
func (x *session) nack(nack *almanacv1.Nack) *almanacv1.AckResult {
	x.s.mu.Lock()
	defer x.s.mu.Unlock()
	defer x.t.wake()
	return x.settle(nack, func(e *event, p *progress, attempt uint32) almanacv1.AckOutcome {
		if attempt <= p.failed {
			return almanacv1.AckOutcome_ACK_OUTCOME_ALREADY
		}
		if nack.GetSnooze() {
			p.holder = nil
			p.failed = p.attempts
			p.untaken++
			p.nextMS = time.Now().UnixMilli() + nack.GetDelayMs()
			p.standing = almanacv1.EventStanding_EVENT_STANDING_RETRYING
			return almanacv1.AckOutcome_ACK_OUTCOME_RETRYING
		}
		p.nacks++
		return x.g.fail(e, nack)
	})
}

// settling is the interface that the Ack and Nack messages have in common.
type settling interface {
	GetAckId() uint64
	GetPartition() uint32
	GetGeneration() uint64
	GetPositions() []*almanacv1.Position
	GetAttempts() []uint32
}

// settle applies the ack or nack m by passing each of its events to the callback `one`. It skips
// events that the group has already acked or dead-lettered.
func (x *session) settle(
	m settling, one func(e *event, p *progress, attempt uint32) almanacv1.AckOutcome,
) *almanacv1.AckResult {
	result := &almanacv1.AckResult{AckId: m.GetAckId()}
	if m.GetPartition() >= x.t.info.GetPartitions() {
		result.Error = Error(codes.InvalidArgument, "invalid_argument", "the topic has no such partition")
		return result
	}
	_, isAck := m.(*almanacv1.Ack)
	for i, at := range m.GetPositions() {
		x.held = slices.DeleteFunc(x.held, func(d *almanacv1.Delivery) bool { return is(d, m.GetPartition(), at) })
		outcome := almanacv1.AckOutcome_ACK_OUTCOME_NOT_FOUND
		j, ok := x.t.search(at)
		switch {
		case x.g.deleted || !ok || at.GetDueMs() > time.Now().UnixMilli():
		case m.GetGeneration() != x.g.generations[m.GetPartition()]:
			outcome = almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED
		case isAck && x.g.isDead(x.t.events[j]):
			outcome = almanacv1.AckOutcome_ACK_OUTCOME_DEAD
		case x.g.at(x.t.events[j]).settled():
			outcome = almanacv1.AckOutcome_ACK_OUTCOME_ALREADY
		default:
			attempt := uint32(0)
			if n := len(m.GetAttempts()); n > 0 {
				attempt = m.GetAttempts()[min(i, n-1)]
			}
			outcome = one(x.t.events[j], x.g.at(x.t.events[j]), attempt)
		}
		result.Outcomes = append(result.Outcomes, outcome)
	}
	return result
}

func is(d *almanacv1.Delivery, partition uint32, at *almanacv1.Position) bool {
	return d.GetPartition() == partition && inOrder(d.GetPosition(), at) == 0
}

// upTo expands a cumulative ack (up_to) into an ack that lists each delivery.
func (x *session) upTo(ack *almanacv1.Ack) *almanacv1.Ack {
	out := &almanacv1.Ack{AckId: ack.GetAckId(), Partition: ack.GetPartition(), Generation: ack.GetGeneration()}
	last := slices.IndexFunc(x.held, func(d *almanacv1.Delivery) bool {
		return is(d, ack.GetPartition(), ack.GetUpTo())
	})
	if last < 0 {
		out.Positions, out.Attempts = []*almanacv1.Position{ack.GetUpTo()}, ack.GetAttempts()
		return out
	}
	out.Generation = x.held[last].GetGeneration()
	for _, d := range x.held[:last+1] {
		if d.GetPartition() == out.GetPartition() && d.GetGeneration() == out.GetGeneration() {
			out.Positions, out.Attempts = append(out.Positions, d.GetPosition()), append(out.Attempts, d.GetAttempt())
		}
	}
	return out
}
