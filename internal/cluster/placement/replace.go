package placement

import (
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// deleteLostRanges handles a request to delete the default keyspace, which must always exist. It
// deletes only the ranges that can never commit again, because users can empty all others.
func (t *owners) deleteLostRanges(r *request, k *catalogue.Keyspace) error {
	if !t.complete(r) {
		return nil
	}
	var lost []*base.RangeDescriptor
	for _, d := range t.view.Catalogue.Over(keys.KeyspaceSpan(k.ID)) {
		if d.Survives(t.lost(d)) {
			continue
		}
		if t.spanInDoubt(d) {
			return fault.New(fault.Conflict, "cannot replace the lost range %d during a split or merge", d.Range).
				WithRemedy("retry later; if the error persists, restore the keyspace under another name")
		}
		lost = append(lost, d)
	}
	if len(lost) == 0 {
		return fault.New(fault.Invalid, "the keyspace %q can't be deleted: etcd's clients use it", k.Name).
			WithRemedy("it has no lost range to replace; only if you want to erase all its keys, "+
				"run almanac kv del --keyspace %s --prefix ''", fault.ShellQuote(k.Name))
	}
	return t.replace(r, k, lost)
}

// spanInDoubt reports whether another range may own keys that the catalogue assigns to d.
func (t *owners) spanInDoubt(d *base.RangeDescriptor) bool {
	for _, m := range t.view.Catalogue.Merges.All() {
		if m.Left == d.Range || m.Right == d.Range {
			return true
		}
	}
	for _, other := range t.view.Reported {
		if other.Range != d.Range && other.Span.Overlaps(d.Span) {
			return true
		}
	}
	return false
}

// replace drops lost ranges, and gives their spans to new, empty ones in the same write.
func (t *owners) replace(r *request, k *catalogue.Keyspace, lost []*base.RangeDescriptor) error {
	hosts, err := t.view.Hosts(k.Replicas, k.Domains, t.now)
	if err != nil {
		return err
	}
	c := t.view.Catalogue.Counters
	ranges := make([]base.RangeDescriptor, len(lost))
	for i, d := range lost {
		ranges[i] = hosts.Replacement(d, &c)
		ranges[i].SpanEpoch = command.ReplacementEpoch(d.SpanEpoch)
	}
	ranges = allocator.Replicating(k.Protocol, ranges)
	t.view.Bind(ranges)
	// The origin goes, because a resumed restore must not take the keyspace for complete.
	ops := []mvcc.Op{putCounters(&c), remove(base.PointSpan(catalogue.OriginKey(k.ID, 0)))}
	for i, d := range lost {
		ops = append(ops, put(catalogue.DroppedKey(d.Range), catalogue.RangeTable.Encode(d)),
			put(catalogue.RangeKey(d.Span), catalogue.RangeTable.Encode(&ranges[i])))
	}
	t.write(ops, func(_ base.Timestamp, err error) {
		if err != nil {
			r.respond(nil, err)
			return
		}
		marked := counter{left: len(ranges), done: func(n int) {
			if n < len(ranges) {
				r.respond(nil, fault.New(fault.UnknownOutcome,
					"the lost ranges were replaced, but their watches may not have been ended").
					WithRemedy("see `almanac cluster status`, and restart the programs that watch the keyspace"))
				return
			}
			r.respond(&wire.PlacementReply{Keyspace: k}, nil)
		}}
		t.createRanges(ranges, r.waitDeadline(t.now), func(int) {
			for i := range ranges {
				t.markReplaced(&ranges[i], t.now.Add(markLossTimeout), marked.add)
			}
		})
	})
	return nil
}

// markReplaced ends the watches and transactions that have seen the keys of the range that d
// replaces, because those keys have vanished without a change.
func (t *owners) markReplaced(d *base.RangeDescriptor, until clock.Mono, done func(ok bool)) {
	h := command.Header{Kind: command.KindMarkLoss, SpanEpoch: d.SpanEpoch}
	leader := cmp.Or(t.view.Leader(d.Range, t.now), d.Replicas[0].Node)
	t.proposeAt(leader, d.Range, h, &command.MarkLoss{}, confirmTimeout, func(_ *command.Result, err error) {
		if err != nil && t.now < until {
			t.after(resubmitDelay, func() { t.markReplaced(d, until, done) })
			return
		}
		done(err == nil)
	})
}
