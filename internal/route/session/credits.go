package session

import "math"

// A session's credits are a total: the leader may send the deliveries whose numbers are below it. A
// refresh that is lost or repeated therefore changes nothing.

// Limit withholds some of the granted credits from the leader.
type Limit struct {
	// Ahead is the most deliveries that may be buffered or in transit.
	Ahead uint64
	// Total is the most credits that the session may have had in all.
	Total uint64
	// Revoke applies the limit also to the credits that the leader already has.
	Revoke bool
}

// NoLimit returns a Limit that withholds nothing.
func NoLimit() Limit { return Limit{Ahead: math.MaxUint32, Total: math.MaxUint64} }

// Grant lets the range deliver n more events. Unused credits pass to the next session.
func (m *Machine) Grant(n int) {
	m.unused += n
	m.session.granted.latest += uint64(n)
}

// Unused returns the number of credits for which no delivery has been buffered. It is negative if
// deliveries have arrived for credits that were dropped.
func (m *Machine) Unused() int { return m.unused }

// Buffered returns the number of deliveries that are neither passed nor returned.
func (m *Machine) Buffered() int { return m.buffered }

// Reach returns the total of credits with which at most `ahead` deliveries are buffered or in
// transit.
func (m *Machine) Reach(ahead uint64) uint64 {
	s := &m.session
	return min(s.granted.latest, s.received-uint64(m.buffered)+ahead)
}

// allowed returns the total of credits that the leader may have.
func (m *Machine) allowed(limit Limit) uint64 {
	least := m.session.granted.sent
	if limit.Revoke {
		least = m.session.received
	}
	return max(least, min(m.Reach(limit.Ahead), limit.Total))
}

// HasUnsentCredits reports whether a refresh would give the leader further credits.
func (m *Machine) HasUnsentCredits(limit Limit) bool {
	return m.allowed(limit) > m.session.granted.sent
}

// MayReceive reports whether the credits and the limit allow another delivery.
func (m *Machine) MayReceive(limit Limit) bool { return m.allowed(limit) > m.session.received }

// DropWithheldCredits forgets the credits that the limit keeps from the leader.
func (m *Machine) DropWithheldCredits(limit Limit) {
	s := &m.session
	s.granted.latest = max(m.allowed(limit), s.received)
	m.unused = int(s.granted.latest - s.received)
}

// DropCredits makes the next session start without credits. The session must be closed.
func (m *Machine) DropCredits() { m.unused = 0 }
