package subscription

// Limited reports whether the group has a limit on its rate or on its events in flight. Unlike the
// result of Group, this follows changes of the policy.
func (s *Subscription) Limited() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.limited
}

// Withdraw takes back up to n credits that Next has not used yet, and returns their number. The
// deliveries that the ranges still send for them return to the group.
func (s *Subscription) Withdraw(n int) int {
	s.mu.Lock()
	n = min(n, s.credit)
	s.credit -= n
	s.mu.Unlock()
	s.giveBack()
	return n
}
