package subscription

import "github.com/almanacdb/almanac/internal/network/wire"

// Answered frees the places of deliveries in Scope.Window, because their acks or nacks have arrived
// and are being committed. They must belong to one partition. It requires command.CronosLevel.
func (s *Subscription) Answered(deliveries []wire.Claim) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, r := range s.ranges {
		if r.machine.Covers(deliveries[0].Partition) {
			r.machine.Answered(deliveries)
			r.poke()
			return
		}
	}
}
