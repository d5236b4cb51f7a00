package placement

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// Nodes create and destroy replicas when placement calls them. A node that does not answer now
// gets the same order in the answer to a heartbeat.

const (
	// nodeWaitTimeout is how long a change of topics waits for the nodes once the catalogue holds it.
	// After that, the answer says which part is still pending.
	nodeWaitTimeout = 5 * time.Second
	// replicaTimeout bounds one call that creates or destroys a replica.
	replicaTimeout = 3 * time.Second
	// preferredLeaderTimeout is how long the replica that is to lead may keep a majority of the
	// others waiting for it.
	preferredLeaderTimeout = 200 * time.Millisecond
	// pollInterval is the time between two questions to a replica.
	pollInterval = 10 * time.Millisecond
	// sweepInterval is how often placement asks nodes to destroy their replicas of dropped ranges.
	sweepInterval = 2 * time.Second
	// maxSweepRanges is the number of ranges that placement asks about at a time.
	maxSweepRanges = 16
)

// waitDeadline returns until when a request waits for nodes that has done so since a moment.
func (r *request) waitDeadline(since clock.Mono) clock.Mono {
	until := since.Add(nodeWaitTimeout)
	if r.deadline != 0 {
		until = min(until, r.deadline)
	}
	return until
}

// createRanges creates the replicas of ranges that are new as of a timestamp, and calls done with the
// number of ranges that have a leader in time.
func (t *term) createRanges(ranges []base.RangeDescriptor, asOf base.Timestamp, until clock.Mono, done func(led int)) {
	count := counter{left: len(ranges), done: done}
	for i := range ranges {
		d := &ranges[i]
		t.create(d, asOf)
		t.awaitLeader(d, until, count.add)
	}
}

// awaitLeader calls done once a range serves, or the time is over.
func (t *term) awaitLeader(d *base.RangeDescriptor, until clock.Mono, done func(ok bool)) {
	one := func(base.ReplicaDescriptor) bool { return true }
	t.callReplicas(d, one, until, func(r base.ReplicaDescriptor, done func(error)) {
		t.call(r.Node, wire.MethodReadIndex, d.Range, &wire.ReadIndex{Newest: true}, time.Second, done)
	}, done)
}

// destroy destroys the replicas of dropped ranges, and calls done with the number of ranges that
// acknowledge nothing any more: they have ended, or too few of their replicas are left in time.
func (t *term) destroy(
	ranges []*base.RangeDescriptor, until clock.Mono, ended func(*base.RangeDescriptor) bool, done func(sealed int),
) {
	count := counter{left: len(ranges), done: done}
	for _, d := range ranges {
		gone := t.lost(d)
		enough := func(r base.ReplicaDescriptor) bool {
			gone[r.Replica] = true
			return !commits(d, gone) || plant.On(plant.DeleteByRecords) && len(gone) > len(d.Replicas)/2
		}
		t.callReplicas(d, enough, until, func(r base.ReplicaDescriptor, done func(error)) {
			t.removeReplica(d, r, replicaTimeout, done)
		}, func(ok bool) { count.add(ok || ended(d)) })
	}
}

// lost returns the replicas of a range that never come back, because their nodes have lost their
// stores or were removed.
func (t *term) lost(d *base.RangeDescriptor) map[base.ReplicaID]bool {
	lost := make(map[base.ReplicaID]bool)
	for _, r := range d.Replicas {
		if t.removed(r.Node) || t.view.Lost(r) {
			lost[r.Replica] = true
		}
	}
	return lost
}

// commits says whether a range could still commit anything once some of its replicas are gone. All
// of a chain's write path must save a write, and a majority of voters: while these change, a
// majority of both the old and the new ones.
func commits(d *base.RangeDescriptor, gone map[base.ReplicaID]bool) bool {
	if d.Protocol == base.ProtocolChain {
		return !slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool {
			return r.Role.Writes() && gone[r.Replica]
		})
	}
	for _, votes := range [...]func(base.Role) bool{base.Role.Stood, base.Role.Stays} {
		all, left := 0, 0
		for _, r := range d.Replicas {
			if votes(r.Role) {
				all++
				if !gone[r.Replica] {
					left++
				}
			}
		}
		if left <= all/2 {
			return false
		}
	}
	return true
}

// survives says whether a range can go on once some of its replicas are gone, or a chain once
// placement has put these out.
func survives(d *base.RangeDescriptor, gone map[base.ReplicaID]bool) bool {
	if d.Protocol == base.ProtocolChain {
		return slices.ContainsFunc(d.Replicas, func(r base.ReplicaDescriptor) bool {
			return r.Role.Newest() && !gone[r.Replica]
		})
	}
	return commits(d, gone)
}

// counter counts successes until it has heard of all.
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

// create asks all nodes of a new range to create their replicas. Once a majority has, one of
// these replicas campaigns: the first in the descriptor, if it is there in time.
func (t *term) create(d *base.RangeDescriptor, asOf base.Timestamp) {
	order := func(to base.NodeID, campaign bool, done func(error)) {
		t.createOn(to, &wire.ReplicaCreate{Descriptor: *d, Campaign: campaign, AsOf: asOf},
			t.now.Add(replicaTimeout), done)
	}
	first := d.Replicas[0].Node
	var have []base.NodeID
	responses, wanted, campaigned := 0, t.view.Alive(first, t.now), false
	elect := func() {
		if campaigned || len(have) == 0 || responses < len(d.Replicas) && (wanted || len(have) <= len(d.Replicas)/2) {
			return
		}
		campaigned = true
		i := slices.IndexFunc(d.Replicas, func(r base.ReplicaDescriptor) bool { return slices.Contains(have, r.Node) })
		order(d.Replicas[i].Node, true, func(error) {})
	}
	for _, r := range d.Replicas {
		order(r.Node, false, func(err error) {
			responses++
			wanted = wanted && r.Node != first
			if err != nil {
				t.opts.Logger.Warn("cannot create a replica yet", "range", d.Range, "node", r.Node, "err", err)
			} else if have = append(have, r.Node); len(have) == len(d.Replicas)/2+1 {
				t.after(preferredLeaderTimeout, func() {
					wanted = false
					elect()
				})
			}
			elect()
		})
	}
}

// createOn asks one node to create a replica. A node is busy while it creates the same replica on
// the order in a heartbeat response. That is no failure, so createOn asks again until a deadline.
func (t *term) createOn(to base.NodeID, order *wire.ReplicaCreate, until clock.Mono, done func(error)) {
	t.call(to, wire.MethodReplicaCreate, order.Descriptor.Range, order, replicaTimeout, func(err error) {
		if fault.KindOf(err) == fault.Busy && t.now < until {
			t.after(pollInterval, func() { t.createOn(to, order, until, done) })
			return
		}
		done(err)
	})
}

// callReplicas calls all replicas of a range side by side, each again a moment after it failed, until
// enough calls have succeeded or the time is over. enough is told of each that has.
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
	t.call(r.Node, wire.MethodReplicaRemove, d.Range, &wire.ReplicaRemove{Range: d.Range, Replica: r.Replica},
		timeout, done)
}

// forgetDropped removes records of dropped ranges that are of no more use. Because of such a
// record, nodes destroy their replicas, also nodes that were away when the range was dropped.
// Once every node has said that its replica is gone for good, the record may go: the node's
// tombstone refuses to create the replica again, however late an order comes.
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
