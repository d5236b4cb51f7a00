package placement

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

const (
	// maxCreating is how many new ranges may wait for their first leaders at once. Creation thus
	// slows down when the nodes do. Otherwise the calls and elections of a large keyspace would
	// time out, and leave replicas missing and leaders in the wrong places.
	maxCreating = 32
	// preferredLeaderTimeout limits how long a new range delays its first election while the
	// preferred leader's replica is still being created. The timeout starts once a majority of the
	// replicas exists.
	preferredLeaderTimeout = 200 * time.Millisecond
)

// creation starts the ranges of one new topic or keyspace.
type creation struct {
	*term
	queue   []base.RangeDescriptor
	running int // ranges that have left the queue, and have no leader yet
	led     int
	report  func() // only its first call has an effect
}

// createRanges creates the replicas of ranges that have just been added to the catalogue. When all
// have leaders, or at the deadline `until`, it passes the number of ranges that have a leader to
// the callback `done`. The remaining ranges are created afterwards.
func (t *term) createRanges(ranges []base.RangeDescriptor, until clock.Mono, done func(led int)) {
	c, reported := &creation{term: t, queue: ranges}, false
	c.report = func() {
		if !reported {
			reported = true
			done(c.led)
		}
	}
	for _, d := range ranges {
		t.view.Queued[d.Range] = d.Replicas[0].Node
	}
	t.creations++
	t.after(until.Sub(t.now), c.report)
	c.advance()
}

// advance starts further ranges. Concurrent creations share maxCreating equally, so that a small
// topic does not wait for a large keyspace. If the term has ended, heartbeats create the rest.
func (c *creation) advance() {
	for len(c.queue) > 0 && c.running < max(1, maxCreating/c.creations) && c.Placement.term == c.term {
		id := c.queue[0].Range
		c.queue = c.queue[1:]
		delete(c.view.Queued, id)
		if d := c.view.Catalogue.Range(id); d != nil {
			c.start(d)
		}
	}
	if c.running == 0 {
		c.creations--
		c.report()
	}
}

// start creates one range, and advances once it has a leader or nodeWaitTimeout has passed.
func (c *creation) start(d *base.RangeDescriptor) {
	c.running++
	until := c.now.Add(nodeWaitTimeout)
	end := func(led bool) {
		if c.running--; led {
			c.led++
		}
		c.advance()
	}
	c.create(d, func(err error) {
		if err == nil {
			end(true)
		} else {
			c.awaitLeader(d, until, end)
		}
	})
}

// create asks the assigned nodes to create the replicas of a new range. Once a majority has done
// so, create asks one replica to campaign for leadership, and passes the outcome to `done`. It
// prefers the first replica in the descriptor, and waits up to preferredLeaderTimeout for it.
func (t *term) create(d *base.RangeDescriptor, done func(error)) {
	asOf := t.asOf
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
		order(d.Replicas[i].Node, true, func(error) { t.confirmLeader(d.Range, d.Replicas[i].Node, done) })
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
			if elect(); responses == len(d.Replicas) && len(have) == 0 {
				done(err)
			}
		})
	}
}

// createOn asks one node to create a replica. The node may already be creating that replica,
// because a heartbeat response told it to. It then returns Busy, and createOn retries until the
// deadline.
func (t *term) createOn(to base.NodeID, order *wire.ReplicaCreate, until clock.Mono, done func(error)) {
	t.call(to, wire.MethodReplicaCreate, order.Descriptor.Range, wire.Encode(order), replicaTimeout, func(err error) {
		if fault.KindOf(err) == fault.Busy && t.now < until {
			t.after(pollInterval, func() { t.createOn(to, order, until, done) })
			return
		}
		done(err)
	})
}
