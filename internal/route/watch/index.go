package watch

import (
	"bytes"
	"cmp"
)

// index finds the parts whose spans contain a key. It is an interval tree: a treap that is ordered
// by start key, in which each node knows the highest end key of its subtree. The zero value is
// empty.
type index struct{ root *part }

// links makes a part a node of an index.
type links struct {
	left, right *part
	maxEnd      []byte
}

// priority spreads the consecutive IDs of parts, which keeps the treap balanced without randomness.
func (p *part) priority() uint64 {
	x := p.id * 0x9e3779b97f4a7c15
	x = (x ^ x>>30) * 0xbf58476d1ce4e5b9
	return x ^ x>>27
}

func (p *part) precedes(q *part) bool {
	return cmp.Or(bytes.Compare(p.span.Start, q.span.Start), cmp.Compare(p.id, q.id)) < 0
}

// update recomputes maxEnd after the children of p have changed, and returns p.
func (p *part) update() *part {
	p.maxEnd = p.span.End
	for _, child := range [...]*part{p.left, p.right} {
		if child != nil && bytes.Compare(child.maxEnd, p.maxEnd) > 0 {
			p.maxEnd = child.maxEnd
		}
	}
	return p
}

// splitTree divides a tree into the parts before and after p. It omits p itself.
func splitTree(t, p *part) (before, after *part) {
	switch {
	case t == nil:
		return nil, nil
	case t == p:
		return t.left, t.right
	case t.precedes(p):
		t.right, after = splitTree(t.right, p)
		return t.update(), after
	}
	before, t.left = splitTree(t.left, p)
	return before, t.update()
}

// joinTrees combines two trees. All parts of the first must precede those of the second.
func joinTrees(a, b *part) *part {
	switch {
	case a == nil || b == nil:
		return cmp.Or(a, b)
	case a.priority() > b.priority():
		a.right = joinTrees(a.right, b)
		return a.update()
	}
	b.left = joinTrees(a, b.left)
	return b.update()
}

func (x *index) add(p *part) {
	before, after := splitTree(x.root, p)
	x.root = joinTrees(joinTrees(before, p.update()), after)
}

func (x *index) remove(p *part) {
	x.root = joinTrees(splitTree(x.root, p))
	p.links = links{}
}

// visit calls f for each part that contains the key. f must not change the index.
func (x *index) visit(key []byte, f func(*part)) {
	for t := x.root; t != nil && bytes.Compare(key, t.maxEnd) < 0; t = t.right {
		(&index{t.left}).visit(key, f)
		if bytes.Compare(key, t.span.Start) < 0 {
			return
		}
		if bytes.Compare(key, t.span.End) < 0 {
			f(t)
		}
	}
}

// all appends the parts to a list, ordered by start key.
func (x *index) all(list []*part) []*part {
	for t := x.root; t != nil; t = t.right {
		list = append((&index{t.left}).all(list), t)
	}
	return list
}
