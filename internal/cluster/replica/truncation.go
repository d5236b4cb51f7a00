package replica

import (
	"slices"

	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// truncation decides when to discard the oldest entries of a replica's log.
type truncation struct {
	bytes int  // approximate size of the appended entries that have not been truncated
	due   bool // set if the log should be truncated in this iteration of the worker loop
}

// truncateBytes is roughly how many bytes remain in a log that was truncated because of its size.
// The log is truncated when it reaches twice this size.
const truncateBytes = 4 << 20

// grew adds newly appended entries to the tracked log size, and returns their size in bytes.
func (t *truncation) grew(entries []base.Entry) (bytes int) {
	for i := range entries {
		bytes += entries[i].Size()
	}
	t.bytes += bytes
	return bytes
}

// retained returns how many entries and bytes of the log to keep. It keeps more while a chain
// replica is catching up or has dropped out of the chain. That replica can then rejoin without a
// snapshot.
func (t *truncation) retained(r *Replica) (entries uint64, bytes int) {
	out := func(d base.ReplicaDescriptor) bool { return d.Role == base.RoleOut || d.Role == base.RoleSyncing }
	if slices.ContainsFunc(r.state.Descriptor.Replicas, out) {
		return 16 * r.opts.KeepEntries, 16 * truncateBytes
	}
	return r.opts.KeepEntries, truncateBytes
}

// worthwhile reports whether the log should be truncated now. It returns true once the log is twice
// as large as it would be after a truncation.
func (t *truncation) worthwhile(r *Replica) bool {
	entries, bytes := t.retained(r)
	return r.state.Applied.Index+1 >= r.opts.Log.First()+2*entries || t.bytes >= 2*bytes
}

// truncate discards the oldest entries of the log. It follows these rules:
//   - It discards an entry only after the state store has flushed the entry's effects (S1).
//   - It keeps enough entries for a slightly lagging follower to catch up without a snapshot.
//   - It keeps the entries that a follower needs to finish catching up; see catchUp.
//
// Truncation needs no fsync. If a crash undoes it, the log is merely longer.
func (t *truncation) truncate(now clock.Mono, r *Replica, iter *scheduler.Iteration) {
	log, applied := r.opts.Log, r.state.Applied.Index
	first := log.First()
	held := applied + 1 - first
	if applied < first || applied > log.Last() || !t.worthwhile(r) {
		return
	}
	keep, keepBytes := t.retained(r)
	if t.bytes >= 2*keepBytes {
		// The log holds too many bytes, so keep only as many entries as fit into about keepBytes.
		keep = min(keep, held*uint64(keepBytes)/uint64(t.bytes))
	}
	to, err := r.env.DurableApplied(r.id)
	if err != nil {
		r.opts.Logger.Warn("cannot truncate the log: reading the durable applied index failed", "range", r.id,
			"err", err)
		return
	}
	to = min(to, applied-keep)
	if keep := r.status.Keep; keep > 0 {
		to = min(to, keep-1) // the next replica in the chain may still need the later entries
	}
	if to = r.catchUp.limit(now, r, to); to < first {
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
