package replica

import (
	"maps"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

const (
	// followerTimeout is how long the log is kept for a follower that makes no progress.
	followerTimeout = time.Second
	// recipientTimeout replaces followerTimeout from a snapshot until its recipient has caught up.
	// The recipient must first install the snapshot, and giving up on it wastes the whole transfer.
	recipientTimeout = 30 * time.Second

	// The entries that a follower lacks may take backlogFactor times the size of the range, or
	// minBacklogBytes if that is more. Beyond that, a snapshot is cheaper than the log.
	backlogFactor   = 4
	minBacklogBytes = 512 << 20
)

// catchUp keeps the log for followers that are behind, but are making progress. Without it, a
// busy range would truncate the entries that it wrote during a snapshot transfer before the
// recipient could fetch them, and would send one snapshot after another.
type catchUp struct {
	followers map[base.ReplicaID]followerProgress
	entries   int // what the range has taken from Options.Backlog
}

type followerProgress struct {
	next       uint64     // the first entry that the follower may still need
	advancedAt clock.Mono // when next last changed, or the transfer of a snapshot ended
	receiving  bool       // a snapshot is being sent to the follower
	// goal is 0 unless the follower has received a snapshot and has not caught up since. It has
	// caught up when it has what this replica had applied at the previous check, which is goal.
	goal uint64
	// unannounced is set if the follower itself has requested the snapshot, so that the replication
	// protocol does not know of it.
	unannounced bool
	// epoch is the range's configuration epoch at the start of the snapshot. A recipient that
	// serves in a later chain has caught up, although its acknowledgements may go to another
	// predecessor. Its role alone proves nothing, because a damaged replica requests a snapshot
	// while it serves.
	epoch uint64
}

func (c *catchUp) set(id base.ReplicaID, f followerProgress) {
	if c.followers == nil {
		c.followers = make(map[base.ReplicaID]followerProgress)
	}
	c.followers[id] = f
}

// snapshotBegan keeps the log from its current first entry. Keeping it from the snapshot's index
// would not be enough, because Raft may first probe the recipient at an earlier index.
func (c *catchUp) snapshotBegan(r *Replica, to base.ReplicaID, unannounced bool) {
	c.set(to, followerProgress{
		next: r.opts.Log.First(), receiving: true, unannounced: unannounced, epoch: r.state.Descriptor.ConfigEpoch,
	})
}

func (c *catchUp) snapshotEnded(now clock.Mono, to base.ReplicaID, ok bool, applied uint64) {
	if !ok {
		delete(c.followers, to)
		return
	}
	f := c.followers[to]
	f.receiving, f.advancedAt, f.goal = false, now, applied
	c.set(to, f)
}

// announceSnapshot reports whether a follower has received a snapshot that the protocol does not
// know of, and the log still continues from it. It returns true only once per snapshot.
func (c *catchUp) announceSnapshot(to base.ReplicaID, first uint64) bool {
	f := c.followers[to]
	if !f.unannounced || f.goal == 0 || f.next < first {
		return false
	}
	f.unannounced = false
	c.set(to, f)
	return true
}

// limit returns the index up to which the log may be truncated, which is at most `to`.
func (c *catchUp) limit(now clock.Mono, r *Replica, to uint64) uint64 {
	maps.DeleteFunc(c.followers, func(id base.ReplicaID, _ followerProgress) bool {
		return r.state.Descriptor.NodeOf(id) == 0
	})
	first, limit := r.opts.Log.First(), to
	for _, member := range r.state.Descriptor.Replicas {
		id := member.Replica
		f, acked := c.followers[id], r.machine.Acknowledged(id)
		if acked == 0 && f.next == 0 {
			continue
		}
		if acked >= f.next {
			f.next, f.advancedAt = acked+1, now
		}
		hasJoined := member.Role == base.RoleServing && r.state.Descriptor.ConfigEpoch > f.epoch
		if acked >= f.goal || hasJoined {
			f.goal = 0
		} else {
			f.goal = r.state.Applied.Index
		}
		c.set(id, f)
		if f.next >= first && f.next <= limit && f.progressing(now) && r.affordsBacklog(now, r.bytesFrom(f.next)) {
			limit = f.next - 1
		}
	}
	c.account(r, int(to-limit))
	return limit
}

func (f followerProgress) progressing(now clock.Mono) bool {
	idle := now.Sub(f.advancedAt)
	return f.receiving || idle <= followerTimeout || f.goal != 0 && idle <= recipientTimeout
}

// account records how many entries the log holds only for followers that are catching up.
func (c *catchUp) account(r *Replica, entries int) {
	r.opts.Backlog.Hold(entries - c.entries)
	c.entries = entries
}

// affordsBacklog reports whether the log may keep that many bytes for a follower. The free space
// already excludes the logs of all ranges, so together they cannot fill the disk.
func (r *Replica) affordsBacklog(now clock.Mono, bytes uint64) bool {
	if r.opts.Backlog.Full() || r.opts.SpareDisk != nil && bytes > r.opts.SpareDisk()/2 {
		return false
	}
	if bytes <= minBacklogBytes {
		return true
	}
	size := r.Size(now)
	return bytes <= backlogFactor*max(size.Bytes, size.Live+uint64(max(0, r.state.Old)))
}

// bytesFrom estimates the size of the applied entries from the given index on, which the log must
// still hold.
func (r *Replica) bytesFrom(index uint64) uint64 {
	log, applied := r.opts.Log, r.state.Applied.Index
	if index > applied || log.Last() < log.First() {
		return 0
	}
	return uint64(r.trunc.bytes) * (applied + 1 - index) / (log.Last() + 1 - log.First())
}

// farBehind reports whether a follower depends on this leader's backlog. Other replicas keep none,
// so the follower would need another snapshot after a change of leader.
func (r *Replica) farBehind(follower base.ReplicaID) bool {
	next := r.machine.Acknowledged(follower) + 1
	return next < r.opts.Log.First() || r.bytesFrom(next) > truncateBytes
}
