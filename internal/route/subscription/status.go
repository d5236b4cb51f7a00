package subscription

import (
	"cmp"

	"github.com/almanacdb/almanac/internal/network/wire"
)

// status is what a stream's client learns about its group, besides the deliveries.
type status struct {
	pause         wire.Pause // as Next last reported it
	limited       bool
	limitsChanged bool // Next has yet to report a change of `limited`
}

// Pause reports whether any partition has paused the delivery of new events to the group, or this
// node lacks the memory for them. It returns the reason for the pause, or wire.NotPaused.
func (s *Subscription) Pause() wire.Pause {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.status.pause
}

// Limited reports whether the group has a limit on its rate or on its events in flight. Unlike the
// result of Group, this follows changes of the policy.
func (s *Subscription) Limited() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.status.limited
}

// noteLimited handles what a leader says about the group's limits. The caller must hold mu.
func (s *Subscription) noteLimited(limited bool) {
	if s.status.limited == limited {
		return
	}
	s.status.limited = limited
	s.status.limitsChanged = true
	s.poke()
}

// updateStatus reports whether the result of Pause or Limited has changed since its last call.
func (s *Subscription) updateStatus() (changed bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	byLeaders := wire.NotPaused
	byGateway := wire.NotPaused
	for _, r := range s.ranges {
		byLeaders = max(byLeaders, r.machine.Pause())
		if r.memory != memoryAvailable {
			byGateway = wire.MemoryFull
		}
	}
	pause := cmp.Or(byLeaders, byGateway)
	changed = pause != s.status.pause || s.status.limitsChanged
	s.status.pause = pause
	s.status.limitsChanged = false
	return changed
}
