package placement

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

const (
	// alignTimeout limits how long a merge waits for the right range's replicas to move.
	alignTimeout = 30 * time.Minute
	// mergePollTimeout limits how long a request waits for a merge that has started. The caller
	// then learns the current step, and decides whether to keep waiting.
	mergePollTimeout = time.Second
	// backupPriority is how long no automatic merge starts after a backup has tried to pause the
	// ranges. A frozen range makes that attempt fail, and this lets the next one succeed.
	backupPriority = 30 * time.Second
)

// merges starts merges of ranges (R3), and tracks those that have a record in the catalogue.
type merges struct {
	*term
	running map[base.RangeID]*merge // by the ID of the right range
	// aborted is the most recent requested merge that was aborted, so that a caller who was between
	// two requests learns the cause.
	aborted *merge
}

// plan continues the recorded merges, and starts automatic ones.
func (t *merges) plan(pass *allocator.Pass) {
	for _, id := range slices.Sorted(maps.Keys(t.running)) {
		t.running[id].over() // forgets the merge if its record was deleted with its keyspace
	}
	for _, record := range t.view.Catalogue.Merges.All() {
		switch m := t.running[record.Right]; {
		case m == nil:
			// The previous placement leader may have frozen the range. Aborting finds out whether
			// the merge has happened, and otherwise frees the range soonest.
			t.track(*record).abort(fault.New(fault.Unavailable, "the cluster's leader changed"))
		case m.aligning:
			m.align(pass)
		}
	}
	due, backup := pass.Mergeable(), t.opts.Store.LastBackupAttempt()
	if len(due) == 0 || t.writing || backup != 0 && t.now.Sub(backup) < backupPriority {
		return
	}
	var start []catalogue.Merge
	for _, record := range due {
		if !t.inFlux(record) {
			start = append(start, record)
		}
	}
	if len(start) > 0 {
		t.start(start, func(error) {})
	}
}

// inFlux reports whether a change of either range has started that the catalogue does not show yet.
func (t *merges) inFlux(m catalogue.Merge) bool {
	busy := func(id base.RangeID) bool { return t.changing[id] || t.splitting[id] || t.sizes.halving[id] }
	return busy(m.Left) || busy(m.Right)
}

func (t *merges) track(record catalogue.Merge) *merge {
	m := &merge{term: t.term, Merge: record, began: t.now}
	t.running[record.Right] = m
	return m
}

// start writes the records of merges. No other write must be in flight.
func (t *merges) start(records []catalogue.Merge, done func(error)) {
	var ops []mvcc.Op
	for i := range records {
		ops = append(ops, putMerge(&records[i]))
	}
	t.write(ops, func(_ base.Timestamp, err error) {
		for i := 0; i < len(records) && err == nil; i++ {
			t.track(records[i]).aligning = true
			t.planner.scheduleAt(t.now)
		}
		done(err)
	})
}

// request handles a user's request to remove a range boundary. It responds when the merge has
// ended, or has run for mergePollTimeout.
func (t *merges) request(r *request, req *wire.Merge) error {
	cat := t.view.Catalogue
	at := cat.Over(base.PointSpan(req.Key))
	if len(at) == 0 {
		return fault.New(fault.NotFound, "no range owns the key, because its keyspace was deleted")
	}
	right := at[0]
	if req.Right != 0 && req.Right < cat.Counters.Range && cat.Range(req.Right) == nil {
		r.respond(&wire.PlacementReply{Halves: [2]base.RangeID{right.Range, req.Right}}, nil)
		return nil
	}
	left := cat.LeftOf(right)
	switch {
	case right.Topic != 0 || right.Keyspace == base.SystemKeyspace:
		return fault.New(fault.Invalid, "only the ranges of a user's keyspace can merge")
	case left == nil || !bytes.Equal(right.Span.Start, req.Key):
		return fault.New(fault.Invalid, "key %q is no boundary between two ranges", keys.UserKey(req.Key)).
			WithRemedy("pass the start key of a range other than the first; `almanac cluster ranges` shows them")
	}
	until := r.arrived.Add(r.waitDeadline(r.arrived).Sub(r.arrived) * 4 / 5)
	if m := t.running[right.Range]; m != nil {
		m.await(r, min(until, t.now.Add(mergePollTimeout)))
		return nil
	}
	if req.OnlyWait {
		cause := error(fault.New(fault.Unavailable, "the log of the system range's leader has the cause"))
		if t.aborted != nil && t.aborted.Right == right.Range {
			cause = t.aborted.cause
		}
		return abortedError(cause)
	}
	if !t.complete(r) {
		return nil
	}
	if t.blockedByRestore(r, left.Range) || t.blockedByRestore(r, right.Range) {
		return nil
	}
	record := allocator.MergeOf(left, right)
	record.Requested = true
	wait, err := t.view.Pass(t.now).MayMerge(left, right)
	if t.inFlux(record) {
		wait = cmp.Or(wait, "one of the ranges is being split or moved")
	}
	switch {
	case err != nil:
		return err
	case wait == "":
		t.start([]catalogue.Merge{record}, func(err error) {
			if err != nil {
				r.respond(nil, err)
				return
			}
			t.running[record.Right].await(r, min(until, t.now.Add(mergePollTimeout)))
		})
	case t.now >= until:
		return fault.New(fault.Busy, "the merge cannot start yet: %s", wait).
			WithRemedy("see `almanac cluster operators --all`, and retry")
	default:
		t.after(resubmitDelay, func() { t.submit(r) })
	}
	return nil
}

func abortedError(cause error) error {
	f := fault.As(cause)
	remedy := "retry the merge"
	if f.Kind == fault.Invalid || f.Kind == fault.NotFound { // a retry would fail in the same way
		remedy = "see `almanac cluster ranges`"
	}
	return fault.New(fault.Conflict, "the merge was aborted: %s", f.Text).WithRemedy("%s", cmp.Or(f.Remedy, remedy))
}

// await responds to a request once the merge has ended, or at the time `until`.
func (m *merge) await(r *request, until clock.Mono) {
	reply := &wire.PlacementReply{Halves: [2]base.RangeID{m.Left, m.Right}}
	switch {
	case m.Placement.term != m.term:
		r.respond(nil, notReady())
	case m.view.Catalogue.Range(m.Right) == nil && m.view.Catalogue.Range(m.Left) != nil:
		r.respond(reply, nil)
	case m.merges.running[m.Right] != m:
		r.respond(nil, abortedError(cmp.Or(m.cause, errKeyspaceDeleted)))
	case m.now >= until:
		if reply.Pending = fmt.Sprintf("range %d is merging into range %d", m.Right, m.Left); m.aligning {
			reply.Pending = fmt.Sprintf("the replicas of range %d are moving to the nodes of range %d", m.Right, m.Left)
		}
		r.respond(reply, nil)
	default:
		m.after(pollInterval, func() { m.await(r, until) })
	}
}

var errKeyspaceDeleted error = fault.New(fault.NotFound, "the keyspace was deleted")

// cancel gives up a merge that has not frozen its range yet.
func (t *merges) cancel(r *request, m *merge) error {
	if !m.aligning {
		return fault.New(fault.Invalid, "cannot cancel operator %d: the merge has reached its last step", m.Right)
	}
	m.giveUp(fault.New(fault.Cancelled, "a user cancelled it"))
	r.respond(&wire.PlacementReply{}, nil)
	return nil
}

// markAutomatic records that restored boundaries were created by automatic splits.
func (t *merges) markAutomatic(r *request, boundaries [][]byte) error {
	var ops []mvcc.Op
	for _, key := range boundaries {
		if at := t.view.Catalogue.Over(base.PointSpan(key)); len(at) > 0 && bytes.Equal(at[0].Span.Start, key) {
			ops = append(ops, putAutomatic(key))
		}
	}
	if len(ops) == 0 {
		r.respond(&wire.PlacementReply{}, nil)
		return nil
	}
	return t.commit(r, &wire.PlacementReply{}, ops...)
}

func putAutomatic(boundary []byte) mvcc.Op {
	return put(catalogue.AutomaticKey(boundary), catalogue.AutomaticTable.Encode(&catalogue.Automatic{}))
}
