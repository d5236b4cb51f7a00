package txn

import (
	"cmp"
	"context"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// followRestores handles guards that read a deleted keyspace, by redirecting them to the keyspace
// that was restored in its place. If a guard's keyspace has yet to be restored, followRestores
// postpones the guard and returns an error.
func (d *decider) followRestores(ctx context.Context, list []guarded, gone map[base.KeyspaceID]bool) error {
	results, _, err := d.ranges.Range(ctx, router.SuccessorReads(), 0)
	if err != nil {
		return err
	}
	if d.successors, err = router.DecodeSuccessors(results); err != nil {
		return err
	}
	for i := range list {
		list[i].Guard = d.redirect(list[i].Guard)
	}
	for id := range gone {
		if id = cmp.Or(d.successors[id], id); catalogue.IsNameRef(id) {
			d.unreadable = append(d.unreadable, keys.KeyspaceSpan(id))
			err = errAwaitsKeyspace
		}
	}
	return err
}

// errAwaitsKeyspace means that a topic has been restored from a backup, but its events have guards
// (conditions on keys) that read a keyspace that has not been restored yet.
var errAwaitsKeyspace = fault.New(fault.NotFound,
	"cannot evaluate the guards of restored events: the keyspace that the guards read does not exist yet")

// redirect handles an event guard g whose keyspace was deleted and then restored from a backup. It
// returns a copy of g that reads the restored keyspace instead. It returns g itself if d.successors
// lists no replacement for g's keyspace.
func (d *decider) redirect(g *mvcc.Guard) *mvcc.Guard {
	successor, ok := d.successors[g.Keyspace]
	if !ok {
		return g
	}
	encoded := g.Append(nil)
	mvcc.MoveGuard(encoded, func(base.KeyspaceID) base.KeyspaceID { return successor })
	moved, _ := mvcc.DecodeGuard(encoded) // cannot fail: only the keyspace ID has changed
	return moved
}
