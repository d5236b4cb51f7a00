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

// freeWindow lets the member of an answered delivery receive further events at once. If another
// node serves the member, the commit of the answer does that.
func (m *members) freeWindow(id *deliveryID) {
	found, ok := m.byNumber.Load(id.member)
	if !ok {
		return
	}
	s := found.(*member)
	if s.name != id.groupName { // The caller was authorized for the names in the ID.
		return
	}
	claims := make([]wire.Claim, 0, 1+len(id.others))
	for d := range id.all() {
		claims = append(claims, wire.Claim{
			Partition: d.Partition.Partition, Position: d.Position, Generation: d.Generation, Attempt: d.Attempt,
		})
	}
	s.Answered(claims)
}
