package store

import (
	"maps"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/core/base"
)

// News is what has changed among a node's replicas since somebody last took it. So a report to placement costs nothing for ranges
// that rest.
type News struct {
	Urgent chan struct{} // has a token if placement should know at once

	mu     sync.Mutex
	ranges map[base.RangeID]bool
}

func newNews() News {
	return News{Urgent: make(chan struct{}, 1), ranges: make(map[base.RangeID]bool)}
}

func (n *News) add(r base.RangeID, urgent bool) {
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
func (n *News) Take() []base.RangeID {
	n.mu.Lock()
	defer n.mu.Unlock()
	list := slices.Collect(maps.Keys(n.ranges))
	clear(n.ranges)
	return list
}

// News returns what has changed among the node's replicas.
func (s *Store) News() *News { return &s.spans.news }
