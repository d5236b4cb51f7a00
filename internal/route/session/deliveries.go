package session

import "github.com/almanacdb/almanac/internal/network/wire"

// Expects reports whether a batch of deliveries, whose numbers start at `first`, is still wanted.
// Otherwise the machine has already returned those deliveries, or will when the session is closed.
func (m *Machine) Expects(id, first uint64) bool {
	return m.session.id == id && !m.Ended() && first >= m.session.received
}

// Deliver notes an expected batch of n deliveries. The caller has buffered the first `kept` of
// them, and had no memory for the others, which return to the group.
func (m *Machine) Deliver(first uint64, n, kept int) {
	m.skipTo(first)
	m.session.received += uint64(kept)
	m.unused -= kept
	m.buffered += kept
	m.skipTo(first + uint64(n))
}

// skipTo returns the deliveries below a number that the leader has sent in vain, and replaces the
// credits that they have used.
func (m *Machine) skipTo(next uint64) {
	s := &m.session
	if next <= s.received {
		return
	}
	s.unsent.addReturned(s.received, next)
	s.granted.latest += next - s.received
	s.received = next
}

// Pass notes that a buffered delivery is being sent to the named client. The caller must pass
// deliveries in the order of their numbers.
func (m *Machine) Pass(number uint64, d *wire.Delivery, name string) {
	m.buffered--
	m.session.passed = number + 1
	m.remember(ClaimOf(d), number, name)
}

// Return gives a buffered delivery back to the group, because the client has no use for it. Its
// credit is used up.
func (m *Machine) Return(number uint64) {
	m.buffered--
	m.session.unsent.addReturned(number, number+1)
}

// Discard gives a buffered delivery back to the group, because its session is about to be closed.
// Its credit passes to the next session.
func (m *Machine) Discard(number uint64) {
	m.Return(number)
	m.Grant(1)
}

// HasUnsentReturns reports whether deliveries wait for a refresh that returns them to the group.
func (m *Machine) HasUnsentReturns() bool { return len(m.session.unsent.returned) > 0 }

// addReturned returns the deliveries with the numbers in [from, to).
func (u *unsent) addReturned(from, to uint64) {
	last := len(u.returned) - 1
	if last >= 0 && u.returned[last].To == from {
		u.returned[last].To = to
		return
	}
	u.returned = append(u.returned, wire.Numbers{From: from, To: to})
}
