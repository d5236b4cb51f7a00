package subscription

import (
	"context"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/membertime"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A subscription remembers the deliveries that it has passed to its client, until their leader has
// recorded that the application has them. Each new session claims those, so that the member keeps
// them when the leader changes (E13).

// Identity describes the member that a subscription stands for.
type Identity struct {
	// Member.ID may be 0 if the client will not claim its events through another subscription.
	wire.Member
	Name string       // shown in lists of running events
	Held []wire.Claim // the events that the application has from earlier subscriptions
}

// passedDelivery is a delivery that the client has been sent.
type passedDelivery struct {
	wire.Claim
	index  uint64 // counts the deliveries of the whole subscription
	number uint64 // number in the range's current session
	name   string // the client's name
}

// KeepsEvents reports whether the cluster supports claims, snoozes and confirmed extensions.
func (m *Manager) KeepsEvents() bool { return m.store.Level() >= command.AssignLevel }

// spread is the factor of Fibonacci hashing, which scatters consecutive numbers.
const spread = 0x9e3779b97f4a7c15

// newMemberID returns an ID that no other node chooses, except by chance.
func (m *Manager) newMemberID() uint64 {
	return max(uint64(m.store.Node())*spread+m.peers.Number(), 1)
}

// Member returns the member as leaders know it. Its ID is 0 unless the cluster keeps events.
func (s *Subscription) Member() wire.Member {
	if !s.manager.KeepsEvents() {
		return wire.Member{}
	}
	m := s.identity.Member
	if s.returns && s.IdentifiesDeliveries() {
		m.Kind = timeline.RoamingMember
	}
	return m
}

// IdentifiesDeliveries reports whether all nodes accept the IDs of a stream's deliveries.
func (s *Subscription) IdentifiesDeliveries() bool {
	return s.manager.store.Level() >= command.RoamingLevel
}

// pass notes that the client has a delivery of this range. The caller must hold sub.mu.
func (l *rangeSubscription) pass(c wire.Claim, number uint64, name string) {
	l.unrecorded = append(l.unrecorded, passedDelivery{c, l.sub.passed, number, name})
	l.sub.passed++
	l.passed = number + 1
}

// Taken records that the client's application has started to process n more deliveries, which
// starts their ack deadlines. The count refers to deliveries that Next has already returned.
func (s *Subscription) Taken(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.noteTaken(n)
}

// noteTaken is like Taken, but the caller must hold mu.
func (s *Subscription) noteTaken(n int) {
	if s.window > 0 { // such a client shows its progress only by acks and nacks
		s.sent += uint64(n)
	} else {
		s.heartbeat += uint64(n)
	}
	s.taken = min(s.taken+uint64(n), s.passed)
	s.reportTakenSoon()
}

// reportTakenSoon makes the ranges report what the application has taken, unless they have other
// reasons to do so within membertime.TakenReport. The caller must hold mu.
func (s *Subscription) reportTakenSoon() {
	if s.reportDue {
		return
	}
	s.reportDue = true
	delay := membertime.TakenReport
	if s.limited { // the rate waits for this report
		delay /= 20
	}
	time.AfterFunc(delay, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.reportDue = false
		for _, l := range s.ranges {
			if l.deadlinesStarted() > l.sentTaken {
				l.refreshDue = true
				l.poke()
			}
		}
	})
}

// updateTaken returns the number below which the application has taken the session's deliveries.
// The caller must hold sub.mu.
func (l *rangeSubscription) updateTaken() uint64 {
	for ; l.firstUntaken < len(l.unrecorded) && l.unrecorded[l.firstUntaken].index < l.sub.taken; l.firstUntaken++ {
		l.taken = l.unrecorded[l.firstUntaken].number + 1
	}
	return l.taken
}

// deadlinesStarted returns the number below which the ack deadlines of the session's deliveries
// run. The caller must hold sub.mu.
func (l *rangeSubscription) deadlinesStarted() uint64 {
	if taken := l.updateTaken(); !l.sub.assumeTaken {
		return taken
	}
	return l.passed
}

// takers returns the names of the clients that have taken the deliveries in [from, to). The caller
// must hold sub.mu.
func (l *rangeSubscription) takers(from, to uint64) (list []wire.Taker) {
	i, _ := slices.BinarySearchFunc(l.unrecorded, from, func(p passedDelivery, n uint64) int {
		return int(int64(p.number - n))
	})
	for ; i < len(l.unrecorded) && l.unrecorded[i].number < to; i++ {
		p := &l.unrecorded[i]
		if n := len(list); n == 0 || list[n-1].Name != p.name {
			list = append(list, wire.Taker{Name: p.name})
		}
		list[len(list)-1].Below = p.number + 1
	}
	return list
}

// forgetRecorded drops the taken deliveries below a number. The caller must hold sub.mu.
func (l *rangeSubscription) forgetRecorded(below uint64) {
	n := 0
	for n < l.firstUntaken && l.unrecorded[n].number < below {
		n++
	}
	if l.firstUntaken -= n; n == len(l.unrecorded) {
		l.unrecorded = l.unrecorded[:0]
	} else {
		l.unrecorded = l.unrecorded[n:]
	}
}

// renumber makes the unrecorded deliveries the first ones of a new session, and returns the claims
// for them. The caller must hold sub.mu.
func (l *rangeSubscription) renumber() []wire.Claim {
	if !l.sub.manager.KeepsEvents() {
		l.unrecorded = nil
	}
	claims := make([]wire.Claim, len(l.unrecorded))
	for i := range l.unrecorded {
		l.unrecorded[i].number, claims[i] = uint64(i), l.unrecorded[i].Claim
		if l.sub.manager.store.Level() < command.RoamingLevel {
			claims[i].ExtendMS = 0
		}
	}
	return claims
}

// Extend moves the ack deadlines of deliveries from one range, and returns an outcome for each.
// Unless the cluster keeps events, the leader does not respond, and Extend assumes success.
func (s *Subscription) Extend(ctx context.Context, claims []wire.Claim) ([]timeline.Outcome, error) {
	m := s.Member()
	s.mu.Lock()
	s.heartbeat++
	if m.Roams() { // These extensions may arrive after those of the member's next stream.
		s.extensions++
		for i := range claims {
			claims[i].Sequence = uint64(m.Reconnects)<<32 | uint64(s.extensions)
		}
	}
	for i := 0; i < len(claims) && m.ID == 0; i++ {
		c := &claims[i]
		for _, l := range s.ranges {
			if slices.Contains(l.partitions, c.Partition) {
				l.extended = append(l.extended,
					wire.Extension{Partition: c.Partition, Position: c.Position, ByMS: c.ExtendMS})
				l.poke()
			}
		}
	}
	s.mu.Unlock()
	if m.ID == 0 {
		return slices.Repeat([]timeline.Outcome{timeline.Extended}, len(claims)), nil
	}
	return s.manager.opts.Topics.Extend(ctx,
		&wire.Extend{Topic: s.topic.ID, Group: s.group.ID, Member: m, Claims: claims})
}

// ClaimOf returns the claim for a delivery.
func ClaimOf(d *wire.Delivery) wire.Claim {
	return wire.Claim{
		Partition: d.Partition.Partition, Position: d.Event.Position, Generation: d.Generation, Attempt: d.Attempt,
		ExtendMS: d.DeadlineMS,
	}
}

// inPartitions returns a function that reports whether a delivery is from one of the partitions.
func inPartitions(list []base.Partition) func(passedDelivery) bool {
	return func(p passedDelivery) bool { return slices.Contains(list, p.Partition) }
}
