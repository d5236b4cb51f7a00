package clienttest

import (
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// evaluateGuards evaluates the guard of each event that has fallen due. A guard is a condition on
// keys. Call evaluateGuards before writing any key and before reading any event. The caller must
// hold mu.
func (s *Server) evaluateGuards() {
	now := time.Now().UnixMilli()
	for _, t := range s.topics {
		t.open = slices.DeleteFunc(t.open, func(e *event) bool {
			if e.gone || e.GetPosition().GetDueMs() > now {
				return e.gone
			}
			k := s.space(e.onlyIf.GetKeyspace())
			s.revision++
			e.decided = s.revision
			e.skipped = slices.ContainsFunc(e.onlyIf.GetCompares(), func(c *almanacv1.Compare) bool {
				return !k.holds(c, s.revision)
			})
			for _, g := range t.groups {
				if p := g.at(e); e.skipped && !p.settled() {
					p.standing = almanacv1.EventStanding_EVENT_STANDING_ACKED
				}
			}
			return true
		})
	}
}

// maxGuardCompares is the maximum number of compares in a guard.
const maxGuardCompares = 16

// checkGuard returns an error if the guard is invalid. A nil guard is valid.
func checkGuard(g *almanacv1.Guard) *almanacv1.Error {
	switch n := len(g.GetCompares()); {
	case g == nil:
		return nil
	case n == 0:
		return Error(codes.InvalidArgument, "invalid_argument", "a guard must have at least one compare")
	case n > maxGuardCompares:
		return Error(codes.ResourceExhausted, "too_large", "the guard has more than 16 compares")
	}
	if _, err := checkTxn(&almanacv1.TxnRequest{Compares: g.GetCompares()}, 1); err != nil {
		return Error(codes.InvalidArgument, "invalid_argument", err.Error())
	}
	return nil
}
