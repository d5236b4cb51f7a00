package replica

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Raft's heartbeats do not wait for the disk, so followers never replace a leader whose disk has
// stalled. That leader cannot apply its entries, though. It therefore compares its disk with those
// of its followers, and transfers leadership if it is much slower.

// DiskSpeed collects these comparisons for all replicas of a node.
type DiskSpeed interface {
	// Compare reports that a log write has been unfinished for the duration `own`, although a
	// quorum of other replicas saved the same entries within `others`.
	Compare(now clock.Mono, own, others time.Duration)
	// Overflowed reports that the node has no memory left for entries that wait for its disk.
	Overflowed()
	// Evacuating reports whether the node's leaders should transfer leadership.
	Evacuating(now clock.Mono) bool
	// SlowCommits reports whether commits probably take about a second or more.
	SlowCommits() bool
}

// saveRace times one log write at a time against the commit of its entries.
type saveRace struct {
	save      uint64 // see Replica.savesBegun; 0 if no write is being timed
	index     uint64 // of its last entry
	began     clock.Mono
	committed clock.Mono // the first tick after the commit; 0 until then
}

func (s *saveRace) begin(now clock.Mono, save uint64, entries []base.Entry) {
	if s.save == 0 && len(entries) > 0 {
		*s = saveRace{save: save, index: entries[len(entries)-1].Index, began: now}
	}
}

func (s *saveRace) end(save uint64) {
	if save >= s.save {
		*s = saveRace{}
	}
}

// checkDisk runs on every tick.
func (r *Replica) checkDisk(now clock.Mono) {
	disk, s := r.opts.DiskSpeed, &r.race
	if disk == nil || !r.status.IsLeader || r.status.Asleep {
		return
	}
	// The others may have had the entries of earlier terms for a long time.
	if s.save != 0 && s.index >= r.status.TermStart && s.index <= r.status.Commit {
		if s.committed == 0 {
			s.committed = now
		}
		disk.Compare(now, now.Sub(s.began), s.committed.Sub(s.began))
	}
	r.evacuate(now)
}

// evacuate starts a leadership transfer if the node's disk calls for one. It also runs before each
// request, which then waits for the successor instead of the disk. A sleeping leader thus keeps its
// range until the range is needed.
func (r *Replica) evacuate(now clock.Mono) {
	disk := r.opts.DiskSpeed
	if disk == nil || !r.status.IsLeader || r.status.Successor != 0 || !disk.Evacuating(now) {
		return
	}
	if r.leader != nil {
		// If the leader cannot append this record, the successor treats the transfer like a crash.
		r.leader.yield(now)
	}
	r.handOver(now, 0)
}
