package subscription

import (
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// A member stays with its node while that reaches any leader of the topic, because a range without
// a quorum looks the same from every node. It leaves earlier if the node has also lost the system
// range.

// health has the signs, other than those of each range, that a member should move or has gone.
type health struct {
	pingedAt  clock.Mono // when the client last sent a ping, or 0
	congested error      // see takeCongestion
}

// Ping notes that the client is alive, and whether its application keeps up with the events that
// have arrived. It reports whether to respond with a pong, or returns an Unavailable error if
// the member must continue on another stream.
func (s *Subscription) Ping(active bool) (pong bool, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := s.now()
	s.health.pingedAt = now
	if active {
		s.subscriber.NoteActivity()
	}
	inContact := 0
	for _, r := range s.ranges {
		if r.respondedAt != 0 && now.Sub(r.respondedAt) <= membertime.Contact {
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
	if s.subscriber.Stale() {
		return fault.New(fault.Unavailable, "a leader of topic %q has taken prefetched events back", s.topic.Name).
			WithRemedy("discard the prefetched events, and open another stream")
	}
	for _, r := range s.ranges {
		if r.unreachable(now) && r.machine.HasPrefetched() {
			return s.unreachable("the leader of prefetched events")
		}
	}
	return nil
}

// checkLeaders returns an error if the member is better off on another node. The caller must hold
// mu.
func (s *Subscription) checkLeaders(now clock.Mono) error {
	unreachable := 0
	for _, r := range s.ranges {
		if r.unreachable(now) {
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
	return s.health.pingedAt != 0 && s.manager.store.Clock().Coarse().Sub(s.health.pingedAt) > membertime.NodeSilence
}

// unreachable reports whether no leader of the range responds. The caller must hold sub.mu.
func (r *rangeSubscription) unreachable(now clock.Mono) bool {
	return now.Sub(max(r.startedAt, r.respondedAt)) > membertime.LeaderSilence
}
