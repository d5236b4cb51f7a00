package cronos

import (
	"math/rand/v2"
	"sync"

	"github.com/almanacdb/almanac/internal/network/wire"
)

// members lets an Ack stream find the Subscribe stream of a delivery, if this node serves both.
// Each member has a random number, which its delivery IDs contain.
type members struct{ byNumber sync.Map }

func (m *members) add(s *member) {
	s.number = rand.Uint64() | 1 // never 0
	m.byNumber.Store(s.number, s)
}

func (m *members) remove(s *member) { m.byNumber.Delete(s.number) }

// find returns the member of a delivery, or nil if this node does not serve it.
func (m *members) find(id *deliveryID) *member {
	found, _ := m.byNumber.Load(id.member)
	s, ok := found.(*member)
	if !ok || s.name != id.groupName { // The caller was authorized for the names in the ID.
		return nil
	}
	return s
}

// freeWindow lets the member receive further events in place of an answered delivery, before the
// answer is committed.
func (s *member) freeWindow(id *deliveryID) {
	claims := make([]wire.Claim, 0, 1+len(id.others))
	for d := range id.all() {
		claims = append(claims, wire.Claim{
			Partition: d.Partition.Partition, Position: d.Position, Generation: d.Generation, Attempt: d.Attempt,
		})
	}
	s.Answered(claims)
}
