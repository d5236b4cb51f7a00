package store

import (
	"maps"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/core/base"
)

// ChangeSet collects the ranges whose local replicas have changed since the last call of Take. The
// node uses it to leave idle ranges out of its heartbeats to the placement service.
type ChangeSet struct {
	Urgent chan struct{} // signalled when the placement service should learn of a change at once
	// Leaders is signalled by the same changes, which include those of leaders and consumer groups.
	Leaders chan struct{}

	mu     sync.Mutex
	ranges map[base.RangeID]bool
}

func newChangeSet() ChangeSet {
	return ChangeSet{
		Urgent: make(chan struct{}, 1), Leaders: make(chan struct{}, 1), ranges: make(map[base.RangeID]bool),
	}
}

func (n *ChangeSet) add(r base.RangeID, urgent bool) {
	n.mu.Lock()
	n.ranges[r] = true
	n.mu.Unlock()
	if !urgent {
		return
	}
	for _, signal := range [...]chan struct{}{n.Urgent, n.Leaders} {
		select {
		case signal <- struct{}{}:
		default:
		}
	}
}

// Take returns the ranges whose replicas were added, removed or changed since the last call.
func (n *ChangeSet) Take() []base.RangeID {
	n.mu.Lock()
	defer n.mu.Unlock()
	list := slices.Collect(maps.Keys(n.ranges))
	clear(n.ranges)
	return list
}

// Changes returns the set of ranges whose local replicas have changed.
func (s *Store) Changes() *ChangeSet { return &s.spans.changes }
