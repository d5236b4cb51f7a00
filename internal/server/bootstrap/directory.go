package bootstrap

import (
	"cmp"
	"maps"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Directory has the newest descriptor of each node of the cluster: its addresses, and the last
// process that ran as this node. Safe for concurrent use.
type Directory struct {
	mu    sync.RWMutex
	nodes map[base.NodeID]base.NodeDescriptor
}

// NewDirectory returns a directory of the nodes in lists.
func NewDirectory(lists ...[]base.NodeDescriptor) *Directory {
	d := &Directory{nodes: make(map[base.NodeID]base.NodeDescriptor)}
	for _, list := range lists {
		d.Learn(list)
	}
	return d
}

// Learn takes descriptors in, except those of earlier processes than the known ones. It
// returns the nodes whose peer address changed.
func (d *Directory) Learn(list []base.NodeDescriptor) (moved []base.NodeID) {
	d.mu.Lock()
	defer d.mu.Unlock()
	for _, n := range list {
		old, ok := d.nodes[n.Node]
		if ok && n.Incarnation != old.Incarnation && !n.Incarnation.After(old.Incarnation) {
			continue
		}
		if ok && old.Peer != n.Peer {
			moved = append(moved, n.Node)
		}
		d.nodes[n.Node] = n
	}
	return moved
}

// Meet keeps the descriptor with which a peer introduced itself. It refuses the peer if another
// process has run as the same node since, or, with elsewhere set, still runs. It accepts a node
// that it does not know, because placement has given that node its id and reports it soon.
func (d *Directory) Meet(n base.NodeDescriptor, elsewhere bool) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	old, ok := d.nodes[n.Node]
	switch was, is := old.Incarnation, n.Incarnation; {
	case !ok || is == was:
	case is.Directory == was.Directory && (is.Starts == was.Starts || n.Instance != old.Instance && old.Instance != 0):
		return fault.New(fault.Invalid, "two processes run as node %d, on copies of one data directory", n.Node)
	case !is.After(was):
		return fault.New(fault.Invalid,
			"node %d has run since then on a newer data directory, or a newer state of this one", n.Node)
	case elsewhere:
		return fault.New(fault.Unavailable, "another process is node %d now", n.Node)
	}
	if ok {
		d.nodes[n.Node] = n
	}
	return nil
}

// List returns all nodes, by id.
func (d *Directory) List() []base.NodeDescriptor {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return slices.SortedFunc(maps.Values(d.nodes), func(a, b base.NodeDescriptor) int {
		return cmp.Compare(a.Node, b.Node)
	})
}

// Peer returns a node's peer address; false if it is unknown.
func (d *Directory) Peer(id base.NodeID) (string, bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	n, ok := d.nodes[id]
	return n.Peer, ok && n.Peer != ""
}

// Client returns a node's client address; empty if it is unknown.
func (d *Directory) Client(id base.NodeID) string {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.nodes[id].Address
}
