package txn

import (
	"context"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// grouped is the write set of a transaction, with one list for each range.
type grouped struct {
	writes      [][]mvcc.Write
	items       [][]timeline.Item
	singleRange bool // all reads and writes are in one range, and the transaction involves no events
}

// group divides the transaction's writes by range, using the route cache. If it finds a key that
// has no cached route, it stops and returns that key as the second result, `unknown`.
func (x *transaction) group() (g grouped, unknown []byte) {
	// An outdated route is harmless: a range rejects keys that it does not own, and the next
	// attempt groups them again.
	writes, unknown := x.cutSpans()
	if unknown != nil {
		return g, unknown
	}
	g.writes, unknown = groupBy(x, writes, func(w *mvcc.Write) []byte { return w.Key })
	if unknown != nil {
		return g, unknown
	}
	g.items, unknown = groupBy(x, x.items, func(it *timeline.Item) []byte { return keys.Partition(it.Partition) })
	if unknown != nil {
		return g, unknown
	}
	writesOneRange := len(g.writes) == 1 && len(g.items) == 0
	g.singleRange = writesOneRange && !mvcc.DeletesSpans(writes) && x.readsOnlyFirstRange()
	return g, nil
}

// readsOnlyFirstRange reports whether the range of the lowest written key holds the whole read set.
func (x *transaction) readsOnlyFirstRange() bool {
	rt, ok := x.router.CachedRoute(x.first())
	return ok && !slices.ContainsFunc(x.reads, func(s base.Span) bool { return !rt.Desc.Span.Contains(s) })
}

// cutSpans returns the transaction's writes, with each deleted span divided at the boundaries of
// the cached routes. Its second result is as in the method `group`.
func (x *transaction) cutSpans() (writes []mvcc.Write, unknown []byte) {
	if !mvcc.DeletesSpans(x.writes) {
		return x.writes, nil
	}
	for _, w := range x.writes {
		for w.End != nil {
			rt, ok := x.router.CachedRoute(w.Key)
			if !ok {
				return nil, w.Key
			}
			if rt.Desc.Span.Contains(w.Span()) {
				break
			}
			writes = append(writes, mvcc.Write{Key: w.Key, End: rt.Desc.Span.End, Delete: true})
			w.Key = rt.Desc.Span.End
		}
		writes = append(writes, w)
	}
	return writes, nil
}

// groupBy splits a list that is sorted by key into one sublist per range.
func groupBy[T any](x *transaction, list []T, key func(*T) []byte) (groups [][]T, unknown []byte) {
	var rt *router.Route
	from := 0
	for i := range list {
		if k := key(&list[i]); rt == nil || !rt.Desc.Span.ContainsKey(k) {
			next, ok := x.router.CachedRoute(k)
			if !ok {
				return nil, k
			}
			rt = next
			from = i
			groups = append(groups, nil)
		}
		groups[len(groups)-1] = list[from : i+1 : i+1]
	}
	return groups, nil
}

// lookUp makes the router load the route of a key into its cache, and then calls done.
func (t *Transactions) lookUp(key []byte, done func(error)) {
	q := &lookup{done: done}
	q.Task = q
	q.Span = base.PointSpan(key)
	t.router.Begin(context.Background(), messageTimeout, &q.Request)
}

// lookup is a router request that only resolves the route to a key's range. It sends no message to
// the range, and succeeds as soon as the router has found the range.
type lookup struct {
	router.Request
	done func(error)
}

// Send implements router.Task.
func (*lookup) Send(q *router.Request) { q.HandleResponse(nil) }

// Done implements router.Task.
func (l *lookup) Done(err error) { l.done(err) }
