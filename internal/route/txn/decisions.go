package txn

import (
	"context"
	"slices"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// guarded pairs an event with its guard. A guard is a condition on keys that decides whether the
// event is delivered.
type guarded struct {
	store.OpenEvent
	*mvcc.Guard
}

// decide evaluates the guard conditions of a batch of events. It then commits a decision for each
// event: deliver it or skip it.
func (d *decider) decide(list []guarded) error {
	ctx, cancel := context.WithTimeout(d.background.ctx, decideTimeout)
	defer cancel()
	ctx, cancel = d.router.WithTimeout(ctx)
	defer cancel()
	gone, err := d.deletedKeyspaces(ctx, list)
	if err != nil {
		return err
	}
	// This transaction needs a request ID only in case it reserves keys, because the ID identifies
	// the reservation. The commit writes no keys, so it needs no ID for deduplication.
	var id base.RequestID
	assigned := d.router.AssignRequestID(&id)
	if !assigned {
		return fault.New(fault.Unavailable,
			"cannot evaluate event guards: this node has not received a timestamp from the timestamp oracle yet").
			OnRange(base.SystemRange)
	}
	return d.contend(ctx, d.ranges, id, func() ([]base.Span, bool, error) {
		s := &snapshot{r: d.ranges, ctx: ctx}
		u, items, err := s.decisions(list, gone)
		if err != nil {
			return nil, s.compacted, err
		}
		_, err = d.ranges.Commit(ctx, base.RequestAttempt{}, u, items)
		return u.Reads, conflicts(err), err
	})
}

// decisions evaluates the guard conditions of the given events. The first result is an Update that
// lists the keys that were read, and has no writes. The second result says for each event whether
// to deliver or skip it.
func (s *snapshot) decisions(list []guarded, gone map[base.KeyspaceID]bool) (*mvcc.Update, []timeline.Item, error) {
	txn := &mvcc.Txn{Then: make([]mvcc.Op, len(list))} // one nested transaction for each guard
	for i := range list {
		txn.Then[i] = mvcc.Op{Kind: mvcc.OpTxn, Txn: &mvcc.Txn{Compares: list[i].Compares}}
	}
	e, err := mvcc.Evaluate(txn, func(ops []mvcc.Op) ([]mvcc.RangeResult, error) { return s.readExcept(gone, ops) })
	if err != nil {
		return nil, nil, err
	}
	u, err := e.Update(s.read)
	if err != nil {
		return nil, nil, err
	}
	u.Snapshot = s.at
	u.Reads = base.Union(slices.DeleteFunc(u.Reads, func(span base.Span) bool { return gone[keyspaceOf(span)] }))
	items := make([]timeline.Item, len(list))
	for i := range list {
		decision := &timeline.Decision{Position: list[i].Position, Skip: !e.Result.Ops[i].Txn.Succeeded}
		items[i] = timeline.Item{Partition: list[i].Partition, Decide: decision}
	}
	return u, items, nil
}

// deletedKeyspaces finds the deleted keyspaces among those that the given event guards read. A
// guard treats a deleted keyspace as empty. Keyspace IDs are never reused, so the keyspace stays
// empty forever, and the commit need not validate reads from it.
func (d *decider) deletedKeyspaces(ctx context.Context, list []guarded) (map[base.KeyspaceID]bool, error) {
	gone := make(map[base.KeyspaceID]bool)
	for i := range list {
		if id := list[i].Keyspace; d.router.KeyspaceName(id) == "" {
			gone[id] = true
		}
	}
	if len(gone) == 0 {
		return gone, nil
	}
	// The cache may only lack the keyspace, so the catalogue must confirm each deletion.
	all, err := d.ranges.Keyspaces(ctx)
	if err != nil {
		return nil, err
	}
	for i := range all {
		delete(gone, all[i].ID)
	}
	if len(gone) == 0 {
		return gone, nil
	}
	return gone, d.followRestores(ctx, list, gone)
}

func keyspaceOf(span base.Span) base.KeyspaceID {
	id, _, _ := keys.DecodeUser(span.Start) // guards read only user keys, so decoding cannot fail
	return id
}

// readExcept executes the reads in ops. It skips reads from the deleted keyspaces in the set
// `gone`, and returns empty results for them.
func (s *snapshot) readExcept(gone map[base.KeyspaceID]bool, ops []mvcc.Op) ([]mvcc.RangeResult, error) {
	results := make([]mvcc.RangeResult, len(ops))
	var live []mvcc.Op
	var indexes []int // of the live reads in ops
	for i := range ops {
		if !gone[keyspaceOf(ops[i].Span)] {
			live = append(live, ops[i])
			indexes = append(indexes, i)
		}
	}
	if len(live) == 0 {
		return results, nil
	}
	found, err := s.read(live)
	for i := range found {
		results[indexes[i]] = found[i]
	}
	return results, err
}
