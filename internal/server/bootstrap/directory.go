package bootstrap

import (
	"cmp"
	"maps"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Directory holds the newest known descriptor of each node in the cluster. A descriptor has the
// node's addresses and its incarnation, which identifies one run of the node's process. Newer
// processes enter it through a Succession. A Directory is safe for concurrent use.
type Directory struct {
	mu    sync.RWMutex
	nodes map[base.NodeID]base.NodeDescriptor
	// sorted caches the result of List, which every heartbeat needs. A change sets it to nil.
	sorted []base.NodeDescriptor
	// members is the placement service's latest list of nodes, or nil if none has arrived. The map
	// `nodes` also keeps removed nodes, so that placement can tell them to exit.
	members map[base.NodeID]bool
}

// NewDirectory returns a directory that contains the nodes from all the given lists.
func NewDirectory(lists ...[]base.NodeDescriptor) *Directory {
	d := &Directory{nodes: make(map[base.NodeID]base.NodeDescriptor)}
	for _, list := range lists {
		for _, n := range list {
			d.merge(n)
		}
	}
	return d
}

// merge stores a descriptor, unless the directory has one from a more recent run of the same node.
// It reports whether the node's peer address has changed.
func (d *Directory) merge(n base.NodeDescriptor) (moved bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	old, ok := d.nodes[n.Node]
	if ok && n.Incarnation != old.Incarnation && !n.Incarnation.After(old.Incarnation) {
		return false
	}
	d.set(n)
	return ok && old.Peer != n.Peer
}

// predecessor returns the known process of n's node, and whether n has started after it.
func (d *Directory) predecessor(n base.NodeDescriptor) (previous base.NodeDescriptor, succeeds bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	previous, ok := d.nodes[n.Node]
	return previous, ok && n.Incarnation.After(previous.Incarnation)
}

// replace stores the successor of a process. It returns false if the node's descriptor has changed
// in the meantime.
func (d *Directory) replace(previous, successor base.NodeDescriptor) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.nodes[previous.Node] != previous {
		return false
	}
	d.set(successor)
	return true
}

// check returns an Invalid error if a process cannot have started from the same data directory as
// the known process of its node, or has started before it.
//
// It accepts a node that is not in the directory yet. The placement service has assigned that
// node's ID, and will soon announce the node.
func (d *Directory) check(n base.NodeDescriptor) error {
	d.mu.RLock()
	defer d.mu.RUnlock()
	old, ok := d.nodes[n.Node]
	was, is := old.Incarnation, n.Incarnation
	otherInstance := old.Instance != 0 && n.Instance != old.Instance
	switch {
	case !ok || is == was:
		return nil
	case is.Directory == was.Directory && (is.Starts == was.Starts || otherInstance):
		return fault.New(fault.Invalid,
			"two processes have started as node %d, on copies of one data directory; the first was at %s",
			n.Node, old.Peer)
	case !is.After(was):
		return fault.New(fault.Invalid,
			"the data directory is stale: node %d has since run with another data directory, or with a more recent "+
				"copy of this one",
			n.Node)
	}
	return nil
}

// set stores a descriptor. The caller must hold mu.
func (d *Directory) set(n base.NodeDescriptor) {
	if d.nodes[n.Node] != n {
		d.nodes[n.Node], d.sorted = n, nil
	}
}

// List returns all nodes, sorted by ID. The caller must not modify the list.
func (d *Directory) List() []base.NodeDescriptor {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.sorted == nil {
		d.sorted = slices.SortedFunc(maps.Values(d.nodes), func(a, b base.NodeDescriptor) int {
			return cmp.Compare(a.Node, b.Node)
		})
	}
	return slices.Clip(d.sorted)
}

// SetMembers records the placement service's list of all nodes. It ignores an empty list, which
// means that the list has not changed.
func (d *Directory) SetMembers(list []base.NodeDescriptor) {
	if len(list) == 0 {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	d.members = make(map[base.NodeID]bool, len(list))
	for _, n := range list {
		d.members[n.Node] = true
	}
}

// Members is like List, but omits the nodes that are known to have been removed.
func (d *Directory) Members() []base.NodeDescriptor {
	list := slices.Clone(d.List())
	d.mu.RLock()
	defer d.mu.RUnlock()
	return slices.DeleteFunc(list, func(n base.NodeDescriptor) bool { return d.members != nil && !d.members[n.Node] })
}

// Peer returns a node's peer address, and whether it is known.
func (d *Directory) Peer(id base.NodeID) (string, bool) {
	d.mu.RLock()
	defer d.mu.RUnlock()
	n, ok := d.nodes[id]
	return n.Peer, ok && n.Peer != ""
}

// Client returns a node's client address, or "" if it is unknown.
func (d *Directory) Client(id base.NodeID) string {
	d.mu.RLock()
	defer d.mu.RUnlock()
	return d.nodes[id].Address
}
