package placement

import (
	"bytes"
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// A range's own log is the truth about its span and its replicas. The catalogue follows what
// orderers tell, and is never trusted over a replica with higher epochs (R1).

// noteDescriptors takes the word of orderers about their ranges.
func (t *term) noteDescriptors(ranges ...base.RangeDescriptor) {
	for _, d := range ranges {
		if known := t.view.Told[d.Range]; known == nil || allocator.Newer(&d, known) {
			t.view.Told[d.Range] = &d
		}
	}
}

// follow changes the catalogue as far as orderers have told of their ranges, and then calls done.
func (t *term) follow(done func(error)) {
	for _, id := range slices.Sorted(maps.Keys(t.view.Told)) {
		d := t.view.Told[id]
		if known := t.view.Catalogue.Range(id); known != nil && !allocator.Newer(d, known) {
			delete(t.view.Told, id)
			continue
		}
		var ops []mvcc.Op
		old, now := t.view.Follow(d)
		for _, was := range old {
			ops = append(ops, remove(base.PointSpan(catalogue.RangeKey(was.Span))))
		}
		for _, is := range now {
			is.Target = old[0].Target // which ranges do not know
			key := catalogue.RangeKey(is.Span)
			ops = slices.DeleteFunc(ops, func(op mvcc.Op) bool { return bytes.Equal(op.Span.Start, key) })
			ops = append(ops, put(key, catalogue.RangeTable.Encode(is)))
		}
		if len(t.view.Catalogue.Over(d.Span)) == 0 { // it was split off from a range of a deleted topic
			delete(t.view.Told, id)
			ops = []mvcc.Op{put(catalogue.DroppedKey(id), catalogue.RangeTable.Encode(d))}
		}
		if len(ops) > 0 {
			t.write(ops, func(_ base.Timestamp, err error) {
				if err != nil {
					done(err)
					return
				}
				t.follow(done)
			})
			return
		}
	}
	done(nil)
}

const (
	// splitTimeout bounds one proposal of a split.
	splitTimeout = 3 * time.Second
	// splitRetryDelay is the time after which a split is tried again. Meanwhile heartbeats tell who
	// orders the range, and which span it has.
	splitRetryDelay = 100 * time.Millisecond
)

// split has a range's orderer split it at a key. It answers when the new range serves. A split that
// may have been done is tried again: its command names the range's epochs, so it has no second
// effect.
func (t *term) split(r *request, req *wire.Split) error {
	owners := t.view.Catalogue.Over(base.PointSpan(req.Key))
	if len(owners) == 0 {
		return fault.New(fault.NotFound, "no range owns the key: its topic was deleted").
			WithRemedy("see almanac cluster ranges")
	}
	d := owners[0]
	left := t.view.Catalogue.Ranges.Get(catalogue.RangeKey(base.Span{End: req.Key}))
	// of its owner's ranges, so no split made it
	first := left == nil || left.Keyspace != d.Keyspace || left.Topic != d.Topic
	switch {
	case d.Keyspace == base.SystemKeyspace:
		return fault.New(fault.Invalid, "the system range cannot be split").
			WithRemedy("split the range of another keyspace, or of a topic")
	case !bytes.Equal(d.Span.Start, req.Key):
	case req.SpanEpoch == 0 || d.SpanEpoch <= req.SpanEpoch || first && !plant.On(plant.SplitOfTheFirst):
		return fault.New(fault.Invalid, "range %d starts at this key already", d.Range).OnRange(d.Range).
			WithRemedy("choose a key inside of a range: almanac cluster ranges shows where they start")
	default:
		t.respondWhenServing(r, left.Range, d)
		return nil
	}
	c := t.view.Catalogue.Counters
	right := c.Range
	c.Range++
	t.write([]mvcc.Op{putCounters(&c)}, func(_ base.Timestamp, err error) {
		if err != nil {
			r.respond(nil, err)
			return
		}
		t.proposeSplit(r, d, &command.Split{Key: req.Key, Right: right, ConfigEpoch: d.ConfigEpoch})
	})
	return nil
}

func (t *term) proposeSplit(r *request, d *base.RangeDescriptor, split *command.Split) {
	leader := t.view.Leader(d.Range, t.now)
	if leader == 0 {
		t.retrySplit(r, fault.New(fault.Unavailable, "range %d has no leader that placement has heard of",
			d.Range).OnRange(d.Range))
		return
	}
	env, err := command.Encode(command.Header{Kind: command.KindSplit, SpanEpoch: d.SpanEpoch}, split)
	if err != nil {
		r.respond(nil, err)
		return
	}
	t.splitting[d.Range] = true
	t.opts.Peers.Call(leader, wire.MethodPropose, d.Range, env, splitTimeout, func(body []byte, err error) {
		t.box.post(func() { t.handleSplitResult(r, d, body, err) })
	})
}

// handleSplitResult takes the answer of a range's orderer to a split.
func (t *term) handleSplitResult(r *request, d *base.RangeDescriptor, body []byte, err error) {
	var res *command.Result
	if err == nil {
		res, err = command.DecodeResult(body)
	}
	if err == nil && res.Rejection != nil {
		err = res.Rejection
	}
	if err != nil {
		delete(t.splitting, d.Range)
		t.retrySplit(r, err)
		return
	}
	left, right := *d, *res.Split
	left.Span.End, left.SpanEpoch = right.Span.Start, right.SpanEpoch
	t.noteDescriptors(left, right)
	t.later(func(t *term) {
		t.follow(func(err error) {
			delete(t.splitting, d.Range)
			if err != nil {
				r.respond(nil, err)
				return
			}
			t.respondWhenServing(r, left.Range, &right)
		})
	})
}

// retrySplit tries a split again after an error that may pass.
func (t *term) retrySplit(r *request, err error) {
	if fault.KindOf(err) == fault.Invalid || r.deadline != 0 && r.deadline <= t.now.Add(splitRetryDelay) {
		r.respond(nil, err)
		return
	}
	t.after(splitRetryDelay, func() { t.submit(r) })
}

// respondWhenServing answers a split once the new range has a leader.
func (t *term) respondWhenServing(r *request, left base.RangeID, right *base.RangeDescriptor) {
	t.awaitLeader(right, r.waitDeadline(t.now), func(ok bool) {
		if !ok {
			r.respond(nil, fault.New(fault.Unavailable, "range %d was split, and range %d has no leader yet",
				left, right.Range).OnRange(right.Range))
			return
		}
		r.respond(&wire.PlacementReply{Halves: [2]base.RangeID{left, right.Range}}, nil)
	})
}
