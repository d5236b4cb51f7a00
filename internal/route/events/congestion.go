package events

import (
	"math"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// A leader's responses wait behind its deliveries, so a slow link between two nodes can end a
// session. If the next session asked for as much again, the link would never recover. Sessions with
// such a node are therefore throttled. If even a throttled session times out, its member moves.
//
// The gateway cannot know the size of the next events. Like TCP's congestion window, the throttle
// therefore starts at one delivery, grows with each batch, and halves after a slow response.

const (
	// slowResponse is the time from which a response has probably waited behind deliveries.
	slowResponse = membertime.Refresh / 4
	// throttleFor is how long after a timeout the new sessions with that node are throttled.
	throttleFor = time.Minute
)

// congestion remembers the nodes whose sessions have timed out.
type congestion struct {
	mu    sync.Mutex
	until map[base.NodeID]clock.Mono
}

func (c *congestion) note(node base.NodeID, now clock.Mono) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.until[node] = now.Add(throttleFor)
}

func (c *congestion) affects(node base.NodeID, now clock.Mono) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return now < c.until[node]
}

// noteTimeout reacts if a confirmed session is ending because its leader is silent. A dead leader
// confirms no second session, and so moves no member.
func (l *rangeSubscription) noteTimeout() {
	s, g := l.sub, l.sub.gateway
	s.mu.Lock()
	defer s.mu.Unlock()
	now := g.store.Clock().Mono()
	if l.leader == g.Node() || !l.unreachable(now) {
		return
	}
	g.congestion.note(l.leader, now)
	if l.throttle > 0 {
		s.congested = fault.New(fault.Unavailable, "node %d receives the events of topic %q too slowly from node %d",
			g.Node(), s.topic.Name, l.leader).
			WithRemedy("use another node, or check the link between these two")
		s.poke()
	}
}

// throttleIfCongested prepares a new session. The caller must hold sub.mu.
func (l *rangeSubscription) throttleIfCongested() {
	s, g := l.sub, l.sub.gateway
	if !g.congestion.affects(l.leader, g.store.Clock().Mono()) {
		return
	}
	l.throttle = 1
	if s.identity.Polls() && s.credit == 0 { // The pollers may have moved.
		l.unusedCredit = 0
		l.granted = l.sentCredit
	}
}

// throttledCredit limits the credits that the leader may get. The caller must hold sub.mu.
func (l *rangeSubscription) throttledCredit() uint64 {
	switch {
	case l.throttle == 0:
		return math.MaxUint64
	case !l.confirmed: // The link may still be busy with an earlier session.
		return 0
	}
	return l.received - uint64(l.held) + l.throttle
}

func (l *rangeSubscription) noteResponseTime(took time.Duration) {
	if took < slowResponse {
		return
	}
	l.sub.mu.Lock()
	defer l.sub.mu.Unlock()
	if l.throttle > 1 {
		l.throttle /= 2
	}
}

// takeCongestion returns the error that moves a member, once for each timeout. A poller that knows
// no other node then still gets the events of the other ranges. The caller must hold mu.
func (s *Subscription) takeCongestion() error {
	err := s.congested
	s.congested = nil
	return err
}
