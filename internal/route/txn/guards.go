package txn

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// An event may have a guard: a condition on keys that is evaluated when the event is due. Consumer
// groups receive the event only if the condition holds.
//
// The leader of the event's range evaluates guards in transactions. Each transaction evaluates many
// guards at one snapshot, and commits the deliver-or-skip decisions only if the keys that it read
// have not changed. A guard therefore sees every write that was acknowledged before its event was
// due.

// maxDecisions is the maximum number of guards that one transaction decides.
const maxDecisions = 256

// decideTimeout limits the duration of one transaction that evaluates guards, because the range's
// other guards must wait until that transaction ends.
const decideTimeout = 2 * time.Second

// Decide starts evaluating the guards of all due events in a range. It does not block, so it is
// safe to call on a store worker's goroutine. Guards that cannot be evaluated are left for the next
// call.
func (t *Transactions) Decide(r base.RangeID) {
	t.mu.Lock()
	_, runs := t.deciding[r]
	// If a pass is already running, request another, because the running pass may miss new guards.
	t.deciding[r] = runs
	t.mu.Unlock()
	if !runs {
		t.wait(func(ranges Ranges) { t.decideAll(ranges, r) })
	}
}

// GuardKeyspace returns the ID of the keyspace that the guard of a new event will read. It fails
// unless all nodes support guards.
func (k Keys) GuardKeyspace(ctx context.Context, name string) (base.KeyspaceID, error) {
	if k.txns.store.Level() < command.GuardLevel {
		return 0, fault.New(fault.Unavailable,
			"events with guards are not available until all nodes report that they support them").
			WithRemedy("retry shortly; if the error persists, upgrade all nodes to this version")
	}
	return k.Keyspace(ctx, name)
}

func (t *Transactions) decideAll(ranges Ranges, r base.RangeID) {
	for more := true; more; {
		d := &decider{
			Transactions: t, ranges: ranges, rangeID: r, dueMS: t.store.Timestamps().OracleTime(), batch: maxDecisions,
			postponed: make(map[eventID]bool), failing: make(map[string]bool),
		}
		progress := d.run()
		t.mu.Lock()
		if d.cause == nil {
			delete(t.stalled, r)
		}
		if more = t.deciding[r] || progress; more {
			t.deciding[r] = false
		} else {
			delete(t.deciding, r)
		}
		t.mu.Unlock()
	}
}

// decider makes one pass over a range's events and evaluates their guards. It considers only events
// that were due when the pass began, so newly due events cannot keep the pass from ending. A guard
// that cannot be evaluated is postponed to the next pass, so that it does not block the others.
type decider struct {
	*Transactions
	ranges  Ranges
	rangeID base.RangeID
	dueMS   int64 // events that are due after this time belong to the next pass
	batch   int   // maximum number of events in the next transaction

	successors map[base.KeyspaceID]base.KeyspaceID // replacements of deleted keyspaces; see followRestores

	// The following fields select the guards that are postponed to the next pass.
	unreadable []base.Span      // guards that read any of these spans
	failing    map[string]bool  // guards whose encoding is in this set
	postponed  map[eventID]bool // guards of these events
	cause      error            // the error of the last failure
}

type eventID struct {
	partition base.PartitionID
	position  base.Position
}

// run makes the pass, and reports whether it decided any guard.
func (d *decider) run() (progress bool) {
	for pause := firstPause; ; {
		list, err := d.next()
		if err != nil {
			d.recordFailure(err)
		}
		if err != nil || len(list) == 0 {
			return progress
		}
		if err = d.decide(list); err == nil {
			d.batch, pause, progress = min(2*d.batch, maxDecisions), firstPause, true
			continue
		}
		d.recordFailure(err)
		if !d.postpone(list, fault.As(err)) || !d.ranges.Pause(context.Background(), pause) {
			return false
		}
		pause = min(2*pause, maxPause)
	}
}

// recordFailure stores the error of a failed transaction, which Undecided reports.
func (d *decider) recordFailure(err error) {
	d.cause = err
	d.mu.Lock()
	defer d.mu.Unlock()
	d.stalled[d.rangeID] = err
}

// postpone handles a failed transaction by postponing the responsible guards to the next pass. If
// the error does not identify those guards, postpone halves the batch size. It returns false if the
// failure affects all guards, so that the pass should end.
func (d *decider) postpone(list []guarded, cause *fault.Error) bool {
	down := cause.Kind == fault.Deadline || cause.Kind == fault.Unavailable
	if cause.Kind == fault.Stopped || down && (cause.Range == d.rangeID || cause.Range == base.SystemRange) {
		return false
	}
	for i := range list {
		for _, c := range list[i].Compares {
			if cause.Holder != nil && c.Span.ContainsKey(cause.Holder.Key) {
				d.unreadable = append(d.unreadable, base.PointSpan(cause.Holder.Key))
				return true
			}
			if span, ok := d.spanOf(cause.Range, c.Span); down && ok {
				d.unreadable = append(d.unreadable, span)
				return true
			}
		}
	}
	d.batch = max(1, len(list)/2)
	switch e := &list[0]; {
	case len(list) > 1:
	case cause.Kind == fault.Locked || cause.Kind == fault.ItemRefused: // another transaction is changing the event
		d.postponed[eventID{e.Partition, e.Position}] = true
	default:
		d.failing[string(e.OnlyIf)] = true
	}
	return true
}

// spanOf returns the span of the range with the given ID. It returns false unless the route cache
// shows that this range overlaps the span `in`.
func (d *decider) spanOf(id base.RangeID, in base.Span) (base.Span, bool) {
	for key := in.Start; len(key) > 0 && in.ContainsKey(key); {
		rt, ok := d.router.CachedRoute(key)
		if !ok {
			break
		}
		if rt.Desc.Range == id {
			return rt.Desc.Span, true
		}
		key = rt.Desc.Span.End
	}
	return base.Span{}, false
}

// next returns the next batch of events to decide in this pass. Events are batched together if the
// first compares of their guards read from the same range.
func (d *decider) next() (list []guarded, err error) {
	var at base.RangeID
	err = d.store.OpenEvents(d.rangeID, func(e store.OpenEvent) bool {
		if e.Position.DueMS > d.dueMS || d.postponed[eventID{e.Partition, e.Position}] || d.failing[string(e.OnlyIf)] {
			return true
		}
		g, err := mvcc.DecodeGuard(e.OnlyIf)
		if err != nil {
			d.recordFailure(err)
			return true
		}
		g = d.redirect(g)
		unreadable := func(c mvcc.Compare) bool { return slices.ContainsFunc(d.unreadable, c.Span.Overlaps) }
		if slices.ContainsFunc(g.Compares, unreadable) {
			return true
		}
		in := base.RangeID(0)
		if rt, ok := d.router.CachedRoute(g.Compares[0].Span.Start); ok {
			in = rt.Desc.Range
		}
		if len(list) > 0 && in != at {
			return true
		}
		list, at = append(list, guarded{e, g}), in
		return len(list) < d.batch
	})
	return list, err
}

// maxCounted is the number of overdue guards per range at which Undecided stops counting.
const maxCounted = 1000

// Undecided describes the due events of one range whose guards have not been evaluated in time.
type Undecided struct {
	Range  base.RangeID
	Topic  base.TopicID
	Count  int           // at most maxCounted
	Waited time.Duration // time since the oldest counted event fell due
	Cause  error         // the last failure; nil if nothing failed and the node is only slow
}

// Describe returns a sentence for the cluster status about the events that are waiting for their
// guards. topic is the name of the topic.
func (u *Undecided) Describe(topic string) string {
	subject := fmt.Sprintf("the guards of %d events are", u.Count)
	switch u.Count {
	case 1:
		subject = "the guard of 1 event is"
	case maxCounted:
		subject = fmt.Sprintf("the guards of at least %d events are", u.Count)
	}
	text := fmt.Sprintf("%s overdue in topic %s (range %d), undecided for up to %v, and no group receives such events",
		subject, topic, u.Range, u.Waited.Round(time.Second))
	// Omit the text of the error. It may contain a key, and a user who reads the cluster status may
	// not have permission to see that key.
	switch f := fault.As(u.Cause); {
	case f == nil:
		return text + ": the node decides guards more slowly than they fall due"
	case f == errAwaitsKeyspace:
		return text +
			": the topic was restored without the keyspace that these guards read; restore or create that keyspace"
	case f.Kind == fault.Locked:
		return text + ": an unfinished transaction has locked the events or their keys"
	case f.Range != 0 && (f.Kind == fault.Deadline || f.Kind == fault.Unavailable):
		return text + fmt.Sprintf(": range %d does not respond; almanac cluster ranges lists its nodes", f.Range)
	default:
		return text + fmt.Sprintf(": the last attempt failed with the reason %v", f.Kind)
	}
}

// Undecided reports the ranges in which due events have waited at least the duration atLeast for
// their guards to be evaluated. It covers only the ranges that this node leads.
func (t *Transactions) Undecided(atLeast time.Duration) (list []Undecided) {
	t.mu.Lock()
	causes := maps.Clone(t.stalled)
	for r := range t.deciding {
		causes[r] = t.stalled[r]
	}
	t.mu.Unlock()
	nowMS := t.store.Timestamps().OracleTime()
	for _, r := range slices.Sorted(maps.Keys(causes)) {
		u := Undecided{Range: r, Cause: causes[r]}
		// A store error can be ignored here: the decider has already recorded it as the cause.
		_ = t.store.OpenEvents(r, func(e store.OpenEvent) bool {
			if waited := time.Duration(nowMS-e.Position.DueMS) * time.Millisecond; waited >= atLeast {
				u.Topic, u.Count, u.Waited = e.Partition.Topic, u.Count+1, max(u.Waited, waited)
			}
			return u.Count < maxCounted
		})
		if u.Count > 0 {
			list = append(list, u)
		}
	}
	return list
}

// guarded is an event with its guard.
type guarded struct {
	store.OpenEvent
	*mvcc.Guard
}

// decide evaluates the guards of a batch of events, and commits the decision to deliver or skip
// each event.
func (d *decider) decide(list []guarded) error {
	ctx, cancel := context.WithTimeout(context.Background(), decideTimeout)
	defer cancel()
	ctx, cancel = d.router.WithTimeout(ctx)
	defer cancel()
	gone, err := d.deletedKeyspaces(ctx, list)
	if err != nil {
		return err
	}
	// The request ID is used only to identify a key reservation. The commit does not need the ID,
	// because guard decisions write no keys.
	var id base.RequestID
	if !d.router.AssignRequestID(&id) {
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

// decisions evaluates guards. It returns the read set, as an Update without writes, and one
// decision for each event.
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

// deletedKeyspaces returns the deleted keyspaces among those that the guards read. Guards treat a
// deleted keyspace as empty. Such a read needs no validation at commit, because keyspace IDs are
// never reused.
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
	all, err := d.ranges.Keyspaces(ctx)
	for i := range all {
		delete(gone, all[i].ID)
	}
	if err != nil || len(gone) == 0 {
		return gone, err
	}
	return gone, d.followRestores(ctx, list, gone)
}

func keyspaceOf(span base.Span) base.KeyspaceID {
	id, _, _ := keys.DecodeUser(span.Start) // guards read only user keys, so decoding cannot fail
	return id
}

// readExcept executes reads. A read from a deleted keyspace, listed in the map gone, returns an
// empty result.
func (s *snapshot) readExcept(gone map[base.KeyspaceID]bool, ops []mvcc.Op) ([]mvcc.RangeResult, error) {
	results := make([]mvcc.RangeResult, len(ops))
	var there []mvcc.Op
	var of []int
	for i := range ops {
		if !gone[keyspaceOf(ops[i].Span)] {
			there, of = append(there, ops[i]), append(of, i)
		}
	}
	if len(there) == 0 {
		return results, nil
	}
	found, err := s.read(there)
	for i := range found {
		results[of[i]] = found[i]
	}
	return results, err
}
