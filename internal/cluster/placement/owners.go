package placement

import (
	"fmt"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// owners handles requests about topics and keyspaces. The name reflects that a topic or keyspace
// owns its ranges: they are created and deleted together with it.
type owners struct {
	*term
	deletions map[catalogue.Deletion]*deletion
}

// addOwner writes a new topic or keyspace to the catalogue, together with its ranges and the
// updated ID counters. It responds to the request once all the ranges have leaders, or when that
// wait times out. It returns an error if the nodes lack the memory for those ranges.
func (t *owners) addOwner(
	r *request, name string, reply *wire.PlacementReply, record mvcc.Op, ranges []base.RangeDescriptor,
	c *catalogue.Counters,
) error {
	share := allocator.ShareForNew
	if strings.HasSuffix(name, catalogue.InterimSuffix) {
		share = allocator.ShareForBegun
	}
	if err := t.view.CheckMemory(ranges, share); err != nil {
		f := fault.As(err)
		f.Text = fmt.Sprintf("cannot create %q, because %s", name, f.Text)
		return f
	}
	t.view.Bind(ranges)
	ops := []mvcc.Op{putCounters(c), record}
	for _, d := range ranges {
		ops = append(ops, put(catalogue.RangeKey(d.Span), catalogue.RangeTable.Encode(&d)))
	}
	reply.Created = true
	t.write(ops, func(_ base.Timestamp, err error) {
		if err != nil {
			r.respond(nil, err)
			return
		}
		t.createRanges(ranges, r.waitDeadline(t.now), func(led int) {
			if led < len(ranges) {
				reply.Pending = fmt.Sprintf("%d of its %d ranges have no leader yet", len(ranges)-led, len(ranges))
			}
			r.respond(reply, nil)
		})
	})
	return nil
}

// nameCacheTimeout limits a wait during the deletion of a keyspace. The deletion waits until nodes
// have dropped the keyspace's name from their caches. Each node learns of the deletion from its
// next heartbeat response.
const nameCacheTimeout = time.Second

// awaitCatalogue calls the callback `done` once every live node has seen the catalogue as of the
// timestamp `asOf`. If the deadline `until` passes first, it calls `done` anyway.
func (t *owners) awaitCatalogue(asOf base.Timestamp, until clock.Mono, done func()) {
	for id, n := range t.view.Nodes {
		if n.CatalogueAsOf < asOf && t.view.Alive(id, t.now) && t.now < until {
			t.after(pollInterval, func() { t.awaitCatalogue(asOf, until, done) })
			return
		}
	}
	done()
}
