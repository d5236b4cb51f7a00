package store

import (
	"maps"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/core/base"
)

// ChangeSet is what has changed among a node's replicas since somebody last took it. So a report to
// placement costs nothing for ranges that rest.
type ChangeSet struct {
	Urgent chan struct{} // has a token if placement should know at once

	mu     sync.Mutex
	ranges map[base.RangeID]bool
}

func newChangeSet() ChangeSet {
	return ChangeSet{Urgent: make(chan struct{}, 1), ranges: make(map[base.RangeID]bool)}
}

func (n *ChangeSet) add(r base.RangeID, urgent bool) {
	n.mu.Lock()
	n.ranges[r] = true
	n.mu.Unlock()
	if !urgent {
		return
	}
	select {
	case n.Urgent <- struct{}{}:
	default:
	}
}

// Take returns the ranges whose replicas came, went or changed since the last call.
func (n *ChangeSet) Take() []base.RangeID {
	n.mu.Lock()
	defer n.mu.Unlock()
	list := slices.Collect(maps.Keys(n.ranges))
	clear(n.ranges)
	return list
}

// Changes returns what has changed among the node's replicas.
func (s *Store) Changes() *ChangeSet { return &s.spans.changes }
