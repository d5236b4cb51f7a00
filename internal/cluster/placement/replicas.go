package placement

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// The placement service calls nodes directly to create and destroy replicas. A node that misses the
// call receives the same instruction in a heartbeat response.

const (
	// nodeWaitTimeout is how long a request waits for the nodes to carry out a change that is
	// already in the catalogue. After the timeout, the response describes the work that is still
	// pending.
	nodeWaitTimeout = 5 * time.Second
	// replicaTimeout bounds one call that creates or destroys a replica.
	replicaTimeout = 3 * time.Second
	// pollInterval is how long the placement service waits before it retries a call to a replica or
	// rechecks a condition.
	pollInterval = 10 * time.Millisecond
	// sweepInterval is how often the placement service asks nodes to destroy their replicas of
	// deleted ranges.
	sweepInterval = 2 * time.Second
	// maxSweepRanges is the maximum number of deleted ranges that are cleaned up per sweepInterval.
	maxSweepRanges = 16
)

// waitDeadline returns the time at which a request stops waiting for nodes. The wait begins at
// `since` and lasts for nodeWaitTimeout, but never goes past the caller's deadline.
func (r *request) waitDeadline(since clock.Mono) clock.Mono {
	until := since.Add(nodeWaitTimeout)
	if r.deadline != 0 {
		until = min(until, r.deadline)
	}
	return until
}

// awaitLeader waits asynchronously for a range to serve requests, and then calls done(true). If the
// deadline `until` passes first, it calls done(false).
func (t *term) awaitLeader(d *base.RangeDescriptor, until clock.Mono, done func(ok bool)) {
	one := func(base.ReplicaDescriptor) bool { return true }
	t.callReplicas(d, one, until, func(r base.ReplicaDescriptor, done func(error)) {
		t.confirmLeader(d.Range, r.Node, done)
	}, done)
}

// confirmLeader succeeds if a node leads a range, or wins the election that it has started.
func (t *term) confirmLeader(id base.RangeID, on base.NodeID, done func(error)) {
	t.call(on, wire.MethodReadIndex, id, (&wire.ReadIndex{Newest: true}).Append(nil), time.Second, done)
}

// destroy asks nodes to destroy their replicas of deleted ranges, and waits at most until the given
// deadline. It then passes the callback `done` the number of ranges that can no longer acknowledge
// writes. A range counts if its log is permanently closed, or if it has too few replicas left to
// commit.
func (t *term) destroy(
	ranges []*base.RangeDescriptor, until clock.Mono, ended func(*base.RangeDescriptor) bool, done func(sealed int),
) {
	count := counter{left: len(ranges), done: done}
	for _, d := range ranges {
		gone := t.lost(d)
		enough := func(r base.ReplicaDescriptor) bool {
			gone[r.Replica] = true
			return !d.Commits(gone)
		}
		t.callReplicas(d, enough, until, func(r base.ReplicaDescriptor, done func(error)) {
			t.removeReplica(d, r, replicaTimeout, done)
		}, func(ok bool) { count.add(ok || ended(d)) })
	}
}

// lost returns the replicas of a range that are permanently lost, because their nodes lost their
// stores or were removed, or because all of them are damaged.
func (t *term) lost(d *base.RangeDescriptor) map[base.ReplicaID]bool {
	lost := make(map[base.ReplicaID]bool)
	for _, r := range d.Replicas {
		if t.removed(r.Node) || t.view.Lost(r) || t.view.Unrepairable(d) {
			lost[r.Replica] = true
		}
	}
	return lost
}

// counter waits for a fixed number of results. It then passes the number of successes to the
// callback `done`.
type counter struct {
	left, ok int
	done     func(ok int)
}

func (c *counter) add(ok bool) {
	if ok {
		c.ok++
	}
	if c.left--; c.left == 0 {
		c.done(c.ok)
	}
}

// callReplicas calls all replicas of a range in parallel, and retries each failed call after
// pollInterval. Whenever a call succeeds, it passes that replica to the callback `enough`. As soon
// as `enough` returns true, callReplicas calls done(true). If the deadline `until` passes first, it
// calls done(false).
func (t *term) callReplicas(
	d *base.RangeDescriptor, enough func(base.ReplicaDescriptor) bool, until clock.Mono,
	call func(base.ReplicaDescriptor, func(error)), done func(ok bool),
) {
	over := false
	end := func(ok bool) {
		if !over {
			over = true
			done(ok)
		}
	}
	var attempt func(r base.ReplicaDescriptor)
	attempt = func(r base.ReplicaDescriptor) {
		if over {
			return
		}
		call(r, func(err error) {
			if err != nil {
				t.after(pollInterval, func() { attempt(r) })
			} else if enough(r) {
				end(true)
			}
		})
	}
	for _, r := range d.Replicas {
		attempt(r)
	}
	t.after(until.Sub(t.now), func() { end(false) })
}

// removeReplica asks a node to destroy its replica of a range.
func (t *term) removeReplica(
	d *base.RangeDescriptor, r base.ReplicaDescriptor, timeout time.Duration, done func(error),
) {
	body := wire.Encode(&wire.ReplicaRemove{Range: d.Range, Replica: r.Replica})
	t.call(r.Node, wire.MethodReplicaRemove, d.Range, body, timeout, done)
}

// forgetDropped garbage-collects the catalogue records of dropped ranges.
//
// As long as such a record exists, the placement service asks nodes to destroy their replicas of
// the range. This also reaches nodes that were down when the range was dropped. Once every node has
// confirmed, the record is deleted. A tombstone on each node then prevents a delayed request from
// recreating the replica.
func (t *term) forgetDropped() {
	ranges := slices.Collect(t.view.Catalogue.Dropped.In(base.Span{
		Start: catalogue.DroppedKey(t.swept + 1), End: catalogue.DroppedSpan().End,
	}))
	t.swept = 0
	if len(ranges) > maxSweepRanges {
		ranges = ranges[:maxSweepRanges]
		t.swept = ranges[len(ranges)-1].Range
	}
	for _, d := range ranges {
		gone := counter{left: len(d.Replicas), done: func(n int) {
			if n == len(d.Replicas) {
				t.later(func(t *term) {
					t.write([]mvcc.Op{remove(base.PointSpan(catalogue.DroppedKey(d.Range)))},
						func(base.Timestamp, error) {})
				})
			}
		}}
		for _, r := range d.Replicas {
			t.removeReplica(d, r, sweepInterval/2, func(err error) { gone.add(err == nil) })
		}
	}
}
