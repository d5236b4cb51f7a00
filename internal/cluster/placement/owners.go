package placement

import (
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// owners answers requests about topics and keyspaces. They own ranges, which come and go with them.
type owners struct {
	*term
	deletions map[catalogue.Deletion]*deletion
}

// addOwner writes the record of a topic or keyspace, its ranges, and the counters that gave their
// ids. It answers when all ranges have leaders, or when its time is over.
func (t *owners) addOwner(
	r *request, reply *wire.PlacementReply, record mvcc.Op, ranges []base.RangeDescriptor, c *catalogue.Counters,
) {
	t.view.Bind(ranges)
	ops := []mvcc.Op{putCounters(c), record}
	for _, d := range ranges {
		ops = append(ops, put(catalogue.RangeKey(d.Span), catalogue.RangeTable.Encode(&d)))
	}
	reply.Created = true
	t.write(ops, func(asOf base.Timestamp, err error) {
		if err != nil {
			r.respond(nil, err)
			return
		}
		until := r.waitDeadline(t.now)
		if plant.On(plant.CatalogueHeld) {
			t.writing, until = true, t.now.Add(3*nodeWaitTimeout)
		}
		t.createRanges(ranges, asOf, until, func(led int) {
			if led < len(ranges) {
				reply.Pending = fmt.Sprintf("%d of its %d ranges have no leader yet", len(ranges)-led, len(ranges))
			}
			r.respond(reply, nil)
			if plant.On(plant.CatalogueHeld) {
				t.writing = false
				t.next()
			}
		})
	})
}

// nameCacheTimeout is how long the deletion of a keyspace waits for nodes that remember its name. They are
// told with their next heartbeats.
const nameCacheTimeout = time.Second

// awaitCatalogue calls done once every living node knows the catalogue as of then, or when the time is over.
func (t *owners) awaitCatalogue(asOf base.Timestamp, until clock.Mono, done func()) {
	for id, n := range t.view.Nodes {
		if n.Knows < asOf && t.view.Alive(id, t.now) && t.now < until {
			t.after(pollInterval, func() { t.awaitCatalogue(asOf, until, done) })
			return
		}
	}
	done()
}
