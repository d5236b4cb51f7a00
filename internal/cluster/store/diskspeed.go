package store

import (
	"cmp"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

const (
	// After it was the outlier, a node asks placement for no leaders during a probation. Each
	// relapse doubles the probation, unless the disk has been well for maxProbation.
	minProbation = 10 * time.Second
	maxProbation = 10 * time.Minute
	// slowCommitMemory is how long commits count as slow after a slow fsync. A throttled volume
	// finishes some fsyncs quickly, so the last one does not predict the next.
	slowCommitMemory = 5 * time.Second
)

// diskSpeed detects a stalled or very slow disk. Its unit is the election timeout. A disk that is
// merely slow makes the node decline leadership. Only one that is slower than its peers makes the
// node give leadership up, so nothing moves if all disks are slow.
type diskSpeed struct {
	store            *Store
	outlier          atomic.Bool  // the disk has lost a comparison, and has been slow since
	slowCommitsUntil atomic.Int64 // a clock.Mono

	mu           sync.Mutex
	blockedFor   time.Duration // how long a worker has been blocked
	slowSince    clock.Mono    // since when writes have taken longer than the election timeout, or 0
	firstLoss    clock.Mono    // see lostAgain
	probation    time.Duration
	probationEnd clock.Mono
}

// lagging reports whether the fsync in progress is overdue. The limit is well below that of
// Compare, so that after a stall of all disks, the followers decline before their leader asks.
func (d *diskSpeed) lagging(now clock.Mono) bool {
	unfinished, _ := d.store.commits.Delays(now)
	return unfinished > d.store.opts.ElectionTimeout()*2/5
}

// slow implements replication.Start.DiskSlow.
func (d *diskSpeed) slow(now clock.Mono) bool {
	_, last := d.store.commits.Delays(now)
	return d.lagging(now) || last > d.store.opts.ElectionTimeout() || d.store.Stalled() != nil
}

// fsyncTime implements replication.Start.FsyncTime.
func (d *diskSpeed) fsyncTime(now clock.Mono) time.Duration {
	unfinished, last := d.store.commits.Delays(now)
	return max(unfinished, last)
}

// Compare implements replica.DiskSpeed.
func (d *diskSpeed) Compare(now clock.Mono, own, others time.Duration) {
	timeout := d.store.opts.ElectionTimeout()
	if own < max(timeout, allocator.SlowerFactor*others) {
		return
	}
	if d.fsyncTime(now) >= timeout || d.lostAgain(now, now.Add(-own)) {
		d.markOutlier(now)
	}
}

// lostAgain records that a write has lost a comparison only because it waited for two fsyncs. It
// reports whether another one had lost before this one began. A single loss may mean that all disks
// slowed down, and this one first. The followers would not decline on disks of that speed.
func (d *diskSpeed) lostAgain(now, began clock.Mono) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.firstLoss == 0 || now.Sub(d.firstLoss) > minProbation {
		d.firstLoss = now
	}
	return began > d.firstLoss
}

// Overflowed implements replica.DiskSpeed. Leaders can then append nothing to compare, so a slow
// disk counts as the outlier. If it is not, the followers decline.
func (d *diskSpeed) Overflowed() {
	now := d.store.opts.Clock.Coarse()
	if unfinished, _ := d.store.commits.Delays(now); unfinished >= d.store.opts.ElectionTimeout() {
		d.markOutlier(now)
	}
}

func (d *diskSpeed) markOutlier(now clock.Mono) {
	if d.outlier.Swap(true) {
		return
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	if now.Sub(d.probationEnd) > maxProbation {
		d.probation = 0
	}
	d.probation = min(max(2*d.probation, minProbation), maxProbation)
	d.probationEnd = now.Add(d.probation)
	d.store.opts.Logger.Warn("the disk is too slow; transferring leadership where another node accepts it")
}

// Evacuating implements replica.DiskSpeed.
func (d *diskSpeed) Evacuating(now clock.Mono) bool {
	return (d.outlier.Load() && d.lagging(now)) || d.store.Stalled() != nil
}

// synced records the duration of an fsync of the log. A commit takes up to two of them.
func (d *diskSpeed) synced(took time.Duration) {
	opts := &d.store.opts
	opts.Observe.LogSynced(took)
	if took > opts.ElectionTimeout()/2 {
		d.slowCommitsUntil.Store(int64(opts.Clock.Coarse().Add(slowCommitMemory)))
	}
}

// SlowCommits implements replica.DiskSpeed. The node knows only its own disk, and assumes that the
// others are as slow unless it has lost a comparison.
func (d *diskSpeed) SlowCommits() bool {
	return d.store.opts.Clock.Coarse() < clock.Mono(d.slowCommitsUntil.Load()) && !d.outlier.Load()
}

// SlowCommits reports whether commits probably take about a second or more.
func (s *Store) SlowCommits() bool { return s.speed.SlowCommits() }

// WatchDisk looks for a slow disk and for blocked workers. Call it at least once a second. It never
// waits for the disk.
func (s *Store) WatchDisk() {
	now, timeout := s.opts.Clock.Mono(), s.opts.ElectionTimeout()
	var blockedFor time.Duration
	for _, w := range s.workers {
		// By then, the followers of the worker's leaders have begun to campaign.
		blockedFor = max(blockedFor, w.Watch(now, 2*timeout))
	}
	unfinished, last := s.commits.Delays(now)
	if max(unfinished, blockedFor) >= contactTimeout || s.Stalled() != nil {
		s.outageAt.Store(int64(now.Add(time.Second))) // The stall may last until the next call.
	}
	d := &s.speed
	d.mu.Lock()
	defer d.mu.Unlock()
	d.blockedFor = blockedFor
	if d.outlier.Load() {
		d.probationEnd = now.Add(d.probation)
	}
	if max(unfinished, last, blockedFor) >= timeout || s.Stalled() != nil {
		d.slowSince = cmp.Or(d.slowSince, now)
		return
	}
	d.slowSince = 0
	d.outlier.Store(false)
}

// DiskHealth describes the speed of the node's disk.
func (s *Store) DiskHealth() allocator.DiskHealth {
	now := s.opts.Clock.Mono()
	unfinished, last := s.commits.Delays(now)
	d := &s.speed
	d.mu.Lock()
	defer d.mu.Unlock()
	h := allocator.DiskHealth{
		DelayMS:     uint64(max(unfinished, last, d.blockedFor).Milliseconds()),
		OnProbation: now < d.probationEnd,
		Blocked:     s.Stalled() != nil || slices.ContainsFunc(s.workers, (*scheduler.Worker).Blocked),
	}
	if d.slowSince != 0 {
		h.SlowForMS = uint64(max(1, now.Sub(d.slowSince).Milliseconds()))
	}
	return h
}

// Blocked returns an error if a request to a range's replica would wait for a blocked worker. The
// state that the replica has published may then be out of date.
func (s *Store) Blocked(r base.RangeID) error {
	if err := s.Stalled(); err != nil || !s.worker(r).Blocked() {
		return err
	}
	return fault.New(fault.Unavailable, "range %d is waiting for the disk of node %d", r, s.Node()).OnRange(r)
}

// These are the remedies of the errors for Disk.SetStalled.
const (
	SlowDiskRemedy = "back off and retry; if this persists, check the disk"
	FullDiskRemedy = "free up space on that disk; the node then resumes by itself"
)

// IsStall reports whether a node has rejected a request because its state store is stalled.
func IsStall(err error) bool {
	if err == nil {
		return false
	}
	remedy := fault.As(err).Remedy
	return remedy == SlowDiskRemedy || remedy == FullDiskRemedy
}
