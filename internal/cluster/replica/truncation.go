package replica

import (
	"slices"

	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/plant"
)

// truncation decides when a log gives up its oldest entries.
type truncation struct {
	bytes int  // appended since the last truncation, roughly
	due   bool // in this turn
}

// truncateBytes is how much log is let grow before a truncation is considered.
const truncateBytes = 4 << 20

// grew counts new entries, and returns their size in bytes.
func (t *truncation) grew(entries []base.Entry) (bytes int) {
	for i := range entries {
		bytes += entries[i].Size()
	}
	t.bytes += bytes
	return bytes
}

// retained returns how many entries and bytes of the log stay. There are more while a member is out of
// a chain, so that it can come back without a snapshot.
func (t *truncation) retained(r *Replica) (entries uint64, bytes int) {
	out := func(d base.ReplicaDescriptor) bool { return d.Role == base.RoleOut || d.Role == base.RoleSyncing }
	if slices.ContainsFunc(r.state.Descriptor.Replicas, out) {
		return 16 * r.opts.KeepEntries, 16 * truncateBytes
	}
	return r.opts.KeepEntries, truncateBytes
}

// worthwhile says whether the replica's log is long enough for a truncation.
func (t *truncation) worthwhile(r *Replica) bool {
	entries, bytes := t.retained(r)
	return r.state.Applied.Index+1 >= r.opts.Log.First()+2*entries || t.bytes >= 2*bytes
}

// truncate drops the oldest entries of the log: only entries that the state store has durably
// flushed (S1), and not so many that a follower a little behind would need a snapshot. While a
// snapshot is being sent, the log that continues it is kept. The truncation needs no sync of its
// own, because a log that kept too much is harmless.
func (t *truncation) truncate(r *Replica, iter *scheduler.Iteration) {
	log, applied := r.opts.Log, r.state.Applied.Index
	first := log.First()
	held := applied + 1 - first
	if applied < first || applied > log.Last() || r.snap.sending || !t.worthwhile(r) {
		return
	}
	keep, keepBytes := t.retained(r)
	if t.bytes >= 2*keepBytes {
		// Large entries: keep about that many bytes of them.
		keep = min(keep, held*uint64(keepBytes)/uint64(t.bytes))
	}
	to, err := r.env.DurableApplied(r.id)
	if err != nil {
		r.opts.Logger.Warn("cannot read what is durable", "range", r.id, "err", err)
		return
	}
	if applied-keep < to || plant.On(plant.TruncatedTooFar) {
		to = applied - keep
	}
	if keep := r.status.Keep; keep > 0 {
		to = min(to, keep-1) // the next replica of a chain may still need the rest
	}
	if to < first {
		return
	}
	term, err := log.Term(to)
	if err != nil {
		r.opts.Logger.Warn("cannot truncate the log", "range", r.id, "err", err)
		return
	}
	t.bytes -= int(uint64(t.bytes) * (to + 1 - first) / (log.Last() + 1 - first))
	iter.Batch.Truncate(log, base.LogMark{Index: to, Term: term})
}
