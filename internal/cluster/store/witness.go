package store

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// witnessLevel is the feature level that introduced wire.Witness.
const witnessLevel = 10

// witness returns the witness for a request to the leader of a range, or the zero value if this
// node cannot be one. The caller must call its method Check when the response has arrived.
func (s *Store) witness(r base.RangeID) wire.Witness {
	rep := s.spans.get(r)
	if rep == nil || s.features.Level() < witnessLevel {
		return wire.Witness{}
	}
	return rep.Witness()
}
