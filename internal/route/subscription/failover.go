package subscription

import (
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// A member stays with its node while that reaches any leader of the topic, because a range without
// a quorum looks the same from every node. It leaves earlier if the node has also lost the system
// range.

// Ping notes that the client is alive, and whether its application keeps up with the events that
// have arrived. It reports whether to respond with a pong, or returns an Unavailable error if
// the member must continue on another stream.
func (s *Subscription) Ping(active bool) (pong bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := s.manager.store.Clock().Mono()
	s.pingedAt = now
	if active {
		s.heartbeat++
	}
	inContact := 0
	for _, l := range s.ranges {
		if l.respondedAt != 0 && now.Sub(l.respondedAt) <= membertime.Contact {
			inContact++
		}
	}
	if !s.Member().Roams() { // Each leader that is out of contact is about to take its events back.
		return inContact == len(s.ranges), nil
	}
	if err := s.takeCongestion(); err != nil {
		return false, err
	}
	if err := s.checkPrefetched(now); err != nil {
		return false, err
	}
	return inContact > 0, s.checkLeaders(now)
}

// checkPrefetched returns an error if other members may get the client's prefetched events. The end
// of its stream makes a client discard those, so its next stream lasts. The caller must hold mu.
func (s *Subscription) checkPrefetched(now clock.Mono) error {
	if s.stale {
		return fault.New(fault.Unavailable, "a leader of topic %q has taken prefetched events back", s.topic.Name).
			WithRemedy("discard the prefetched events, and open another stream")
	}
	for _, l := range s.ranges {
		if l.unreachable(now) && l.prefetched() {
			return s.unreachable("the leader of prefetched events")
		}
	}
	return nil
}

// checkLeaders returns an error if the member is better off on another node. The caller must hold
// mu.
func (s *Subscription) checkLeaders(now clock.Mono) error {
	unreachable := 0
	for _, l := range s.ranges {
		if l.unreachable(now) {
			unreachable++
		}
	}
	switch {
	case unreachable == len(s.ranges):
		return s.unreachable("any leader")
	case unreachable > 0 && !s.manager.store.InContact(): // The node is probably in a minority.
		return s.unreachable("the system range, nor all leaders")
	}
	return nil
}

func (s *Subscription) unreachable(leader string) error {
	return fault.New(fault.Unavailable, "node %d cannot reach %s of topic %q",
		s.manager.store.Node(), leader, s.topic.Name).
		WithRemedy("use another node, or run `almanac cluster status`")
}

// clientSilent reports whether a client has stopped pinging. The caller must hold mu.
func (s *Subscription) clientSilent() bool {
	return s.pingedAt != 0 && s.manager.store.Clock().Coarse().Sub(s.pingedAt) > membertime.NodeSilence
}

// unreachable reports whether no leader of the range responds. The caller must hold sub.mu.
func (l *rangeSubscription) unreachable(now clock.Mono) bool {
	return now.Sub(max(l.startedAt, l.respondedAt)) > membertime.LeaderSilence
}

// prefetched reports whether the client has events of the range that its application has not taken.
// The caller must hold sub.mu.
func (l *rangeSubscription) prefetched() bool {
	n := len(l.unrecorded)
	return n > 0 && l.unrecorded[n-1].index >= l.sub.taken && !l.sub.assumeTaken
}
