package subscription

import (
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// A leader's responses wait behind its deliveries, so a slow link between two nodes can end a
// session. If the next session asked for as much again, the link would never recover. Sessions with
// such a node are therefore throttled. If even a throttled session times out, its member moves.

const (
	// slowResponse is the delay from which a response has probably waited behind deliveries. It
	// exceeds the round trip between any two regions.
	slowResponse = membertime.Refresh / 2
	// congestedFor is how long a link counts as congested after the last sign of that.
	congestedFor = time.Minute
	// minLateBytes tells a congested link from a pause or a cut, after which little is in transit.
	minLateBytes = 64 << 10
)

// peerLink is the link from another node, which all sessions with its leaders share.
type peerLink struct {
	congestedUntil atomic.Int64 // a clock.Mono
	lateBefore     atomic.Int64 // Sessions.LateBytes when the congestion began
	// granting is a semaphore that a throttled session holds while it grants credits. The response
	// waits behind the deliveries of the previous grant, so only about two grants are in transit.
	granting chan struct{}
}

func (m *Manager) linkFrom(node base.NodeID) *peerLink {
	link, _ := m.links.LoadOrStore(node, &peerLink{granting: make(chan struct{}, 1)})
	return link.(*peerLink)
}

func (p *peerLink) markCongested(now clock.Mono) {
	p.congestedUntil.Store(int64(now.Add(congestedFor)))
}

func (p *peerLink) congested(now clock.Mono) bool { return int64(now) < p.congestedUntil.Load() }

// throttle limits the credits of one session.
type throttle struct {
	link *peerLink
	// window is the number of deliveries per grant. Their size is unknown, so it starts at one,
	// grows with each batch, and halves after a slow response, like TCP's congestion window.
	window uint64
	credit uint64 // the total that the session's grants have allowed
}

// limit returns the most credits that the leader may get. A nil throttle allows all.
func (t *throttle) limit() uint64 {
	if t == nil {
		return math.MaxUint64
	}
	return t.credit
}

// throttleIfCongested prepares a new session. The caller must hold sub.mu.
func (l *rangeSubscription) throttleIfCongested() {
	s, m := l.sub, l.sub.manager
	link := m.linkFrom(l.leader)
	if !link.congested(m.store.Clock().Mono()) {
		return
	}
	l.throttle = &throttle{link: link, window: 1, credit: l.sentCredit}
	if s.identity.Polls() && s.credit == 0 { // The pollers may have moved.
		l.unusedCredit = 0
		l.granted = l.sentCredit
	}
}

// nextCredit requires a throttle. The caller must hold sub.mu.
func (l *rangeSubscription) nextCredit() uint64 {
	return min(l.granted, l.received-uint64(l.held)+l.throttle.window)
}

// wantedLink returns the semaphore that the session must acquire to grant more credits, or nil.
func (l *rangeSubscription) wantedLink() chan struct{} {
	if l.throttle == nil { // Only this goroutine changes the pointer.
		return nil
	}
	l.sub.mu.Lock()
	defer l.sub.mu.Unlock()
	if l.nextCredit() <= l.throttle.credit {
		return nil
	}
	return l.throttle.link.granting
}

// useLink raises the session's credits, and returns a function that releases the semaphore.
func (l *rangeSubscription) useLink() (end func()) {
	l.sub.mu.Lock()
	defer l.sub.mu.Unlock()
	l.throttle.credit = l.nextCredit()
	granting := l.throttle.link.granting
	return func() { <-granting }
}

// adjustThrottle learns from the duration of a refresh.
func (l *rangeSubscription) adjustThrottle(sentAt clock.Mono) {
	t := l.throttle
	if t == nil {
		return
	}
	l.sub.mu.Lock()
	defer l.sub.mu.Unlock()
	now := l.sub.manager.store.Clock().Mono()
	late := l.sub.manager.store.Sessions().LateBytes(l.leader) - t.link.lateBefore.Load()
	switch {
	case now.Sub(sentAt) >= slowResponse:
		t.link.markCongested(now)
		t.window = max(t.window/2, 1)
	case !t.link.congested(now) || late < minLateBytes:
		l.throttle = nil
		l.sub.congested = nil // No poll may have come since.
		l.poke()
	}
}

// noteTimeout reacts if a confirmed session is ending because its leader is silent. A dead leader
// confirms no second session, and so moves no member.
func (l *rangeSubscription) noteTimeout() {
	s, m := l.sub, l.sub.manager
	s.mu.Lock()
	defer s.mu.Unlock()
	now := m.store.Clock().Mono()
	if l.leader == m.store.Node() || !l.unreachable(now) {
		return
	}
	link := m.linkFrom(l.leader)
	if !link.congested(now) {
		link.lateBefore.Store(m.store.Sessions().LateBytes(l.leader))
	}
	link.markCongested(now)
	if l.throttle != nil {
		s.congested = fault.New(fault.Unavailable, "node %d receives the events of topic %q too slowly from node %d",
			m.store.Node(), s.topic.Name, l.leader).
			WithRemedy("use another node, or check the link between these two")
		s.poke()
	}
}

// takeCongestion returns the error that moves a member, once for each timeout. A poller that knows
// no other node then still gets the events of the other ranges. The caller must hold mu.
func (s *Subscription) takeCongestion() error {
	err := s.congested
	s.congested = nil
	return err
}

// Throttled reports whether any of the subscription's sessions is throttled.
func (s *Subscription) Throttled() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.ContainsFunc(s.ranges, func(l *rangeSubscription) bool { return l.throttle != nil })
}
