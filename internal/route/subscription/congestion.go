package subscription

import (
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

// wantedLink returns the semaphore that the session must acquire to grant more credits, or nil.
func (r *rangeSubscription) wantedLink() chan struct{} {
	if r.throttle == nil { // Only this goroutine changes the pointer.
		return nil
	}
	r.sub.mu.Lock()
	defer r.sub.mu.Unlock()
	if r.machine.Reach(r.throttle.window) <= r.throttle.credit {
		return nil
	}
	return r.throttle.link.granting
}

// useLink raises the session's credits, and returns a function that releases the semaphore.
func (r *rangeSubscription) useLink() (end func()) {
	r.sub.mu.Lock()
	defer r.sub.mu.Unlock()
	r.throttle.credit = r.machine.Reach(r.throttle.window)
	granting := r.throttle.link.granting
	return func() { <-granting }
}

// adjustThrottle learns from the duration of a refresh.
func (r *rangeSubscription) adjustThrottle(sentAt clock.Mono) {
	t := r.throttle
	if t == nil {
		return
	}
	r.sub.mu.Lock()
	defer r.sub.mu.Unlock()
	now := r.sub.now()
	late := r.sub.manager.store.Sessions().LateBytes(r.leader) - t.link.lateBefore.Load()
	switch {
	case now.Sub(sentAt) >= slowResponse:
		t.link.markCongested(now)
		t.window = max(t.window/2, 1)
	case !t.link.congested(now) || late < minLateBytes:
		r.throttle = nil
		r.sub.health.congested = nil // No poll may have come since.
		r.poke()
	}
}

// noteTimeout reacts if a confirmed session is ending because its leader is silent. A dead leader
// confirms no second session, and so moves no member.
func (r *rangeSubscription) noteTimeout() {
	s := r.sub
	m := s.manager
	s.mu.Lock()
	defer s.mu.Unlock()
	now := s.now()
	if r.leader == m.store.Node() || !r.unreachable(now) {
		return
	}
	link := m.linkFrom(r.leader)
	if !link.congested(now) {
		link.lateBefore.Store(m.store.Sessions().LateBytes(r.leader))
	}
	link.markCongested(now)
	if r.throttle != nil {
		s.health.congested = fault.New(fault.Unavailable,
			"node %d receives the events of topic %q too slowly from node %d",
			m.store.Node(), s.topic.Name, r.leader).
			WithRemedy("use another node, or check the link between these two")
		s.poke()
	}
}

// takeCongestion returns the error that moves a member, once for each timeout. A poller that knows
// no other node then still gets the events of the other ranges. The caller must hold mu.
func (s *Subscription) takeCongestion() error {
	err := s.health.congested
	s.health.congested = nil
	return err
}

// Throttled reports whether any of the subscription's sessions is throttled.
func (s *Subscription) Throttled() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.ContainsFunc(s.ranges, func(r *rangeSubscription) bool { return r.throttle != nil })
}
