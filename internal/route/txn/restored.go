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

// followRestores handles event guards (conditions on keys) whose keyspace has been deleted. If the
// keyspace was restored from a backup, it points those guards at the restored keyspace. If the
// restore is still to come, it postpones the guards and returns an error.
func (d *decider) followRestores(ctx context.Context, list []guarded, gone map[base.KeyspaceID]bool) error {
	results, _, err := d.ranges.Range(ctx, router.SuccessorReads(), 0)
	if err != nil {
		return err
	}
	d.successors, err = router.DecodeSuccessors(results)
	if err != nil {
		return err
	}
	for i := range list {
		list[i].Guard = d.redirect(list[i].Guard)
	}
	for id := range gone {
		// A keyspace that is known only by name is still to come. Taking it for empty would decide
		// its guards wrongly, and decisions are final.
		current := cmp.Or(d.successors[id], id)
		if catalogue.IsNameRef(current) {
			d.unreadable = append(d.unreadable, keys.KeyspaceSpan(current))
			err = errAwaitsKeyspace
		}
	}
	return err
}

// errAwaitsKeyspace means that the guards (conditions on keys) of some events cannot be evaluated
// yet. Their topic has been restored from a backup, but the keyspace that they read has not.
var errAwaitsKeyspace = fault.New(fault.NotFound,
	"cannot evaluate the guards of restored events: the keyspace that the guards read does not exist yet")

// redirect points an event's guard (its condition on keys) at a restored keyspace. If the guard's
// keyspace was deleted and then restored from a backup, d.successors holds the new keyspace ID.
// redirect then returns a copy of g with that ID. Otherwise it returns g unchanged.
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
