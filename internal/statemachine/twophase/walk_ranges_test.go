package twophase_test

import (
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
	"github.com/almanacdb/almanac/internal/test/mutation"
)

// The ranges of the walk, and what happens to them.

var errGone = fault.New(fault.NotFound, "no range has the key")

// order has the range of a key apply a command. A stamped one gets its stamp when it arrives, and
// is appended later.
func (w *world) order(
	key []byte, kind command.Kind, by base.RequestAttempt, body func(*span) any, done func(command.Result, error),
) {
	r := w.owner(key)
	if r.gone {
		done(command.Result{}, errGone)
		return
	}
	if !kind.NeedsTimestamp() {
		done(w.apply(r, command.Header{Kind: kind, SpanEpoch: r.state.Descriptor.SpanEpoch}, body(r)), nil)
		return
	}
	b, term := body(r), r.term
	h := command.Header{Kind: kind, SpanEpoch: r.state.Descriptor.SpanEpoch, RequestAttempt: by, Timestamp: w.fetch()}
	var appended func()
	appended = func() {
		switch {
		case r.gone:
			done(command.Result{}, errGone)
			return
		case r.term != term: // another leader gives stamps of its own
			w.order(key, kind, by, body, done)
			return
		case h.Timestamp <= r.promised && !mutation.On(mutation.ReadWatermarkIgnored):
			h.Timestamp = w.fetch()
			w.fly(appended)
			return
		}
		res := w.apply(r, h, b)
		if fault.KindOf(res.Outcome(nil)) == fault.Restamp {
			h.Timestamp = w.fetch()
			w.fly(appended)
			return
		}
		done(res, nil)
	}
	w.fly(appended)
}

func (w *world) apply(r *span, h command.Header, body any) command.Result {
	env, err := command.Encode(h, body)
	if err != nil {
		panic(err)
	}
	res, err := command.Apply(w.view, r.state, env,
		command.Local{Respond: true, RequestLog: r.known, TxnTable: &r.book})
	if err != nil {
		w.fail("%v: %v", h.Kind, err)
		return command.Result{Rejection: fault.As(err)}
	}
	if w.shown {
		w.log("range %d: %v %v at %d: %v %+v",
			r.state.Descriptor.Range, h.Kind, h.Request.Client, h.Timestamp/tick, res.Rejection, res.Responses)
	}
	return res
}

// deliver does what a machine of a transaction wants done.
func (w *world) deliver(m twophase.Message, by base.RequestAttempt, done func(twophase.Response, error)) {
	switch b := m.Body.(type) {
	case *twophase.Prewrite:
		w.order(b.Anchor(), command.KindPrewrite, by, func(*span) any { return b },
			func(res command.Result, err error) {
				if err := res.Outcome(err); err != nil {
					done(twophase.Response{}, err)
					return
				}
				done(twophase.ResponseOf(res.Responses, nil))
			})
	case *twophase.Probe:
		w.order(b.Anchor, command.KindProbe, by, func(*span) any { return b }, func(res command.Result, err error) {
			done(twophase.ResponseOf(res.Responses, res.Outcome(err)))
		})
	case *twophase.Outcome:
		w.resolve(*b, m.Decides, done)
	case *twophase.Check:
		w.check(b, b.Reads, done)
	}
}

// resolve brings an outcome to the ranges that hold its span, one after another.
func (w *world) resolve(o twophase.Outcome, decides bool, done func(twophase.Response, error)) {
	var rest []base.Span
	w.order(o.First(), command.KindResolve, base.RequestAttempt{}, func(r *span) any {
		var own twophase.Outcome
		own, rest = o.Within(r.state.Descriptor.Span)
		return &twophase.Resolve{Outcomes: []twophase.Outcome{own}}
	}, func(res command.Result, err error) {
		a, err := twophase.ResponseOf(res.Responses, res.Outcome(err))
		next, more := o.Next(rest, decides, a)
		if err != nil || !more {
			done(a, err)
			return
		}
		w.fly(func() {
			if !w.chance(20) { // else its sender is dead
				w.resolve(next, false, func(_ twophase.Response, err error) { done(a, err) })
			}
		})
	})
}

// check runs the queries of a check for the remaining spans. Each is one key, so one range has it.
func (w *world) check(c *twophase.Check, left []base.Span, done func(twophase.Response, error)) {
	for ; len(left) > 0; left = left[1:] {
		r := w.owner(left[0].Start)
		if r.gone {
			done(twophase.Response{}, errGone)
			return
		}
		r.promised = max(r.promised, c.At)
		now, then := c.Queries(left[0])
		a, errNow := w.query(r, now, c.At)
		_, errThen := w.query(r, then, c.At)
		err := cmp.Or(errNow, errThen)
		// it has locks itself, so it does not wait for long
		if fault.KindOf(err) == fault.Locked && w.calm && w.writeTombstone(r) ||
			fault.KindOf(err) == fault.Locked && !w.chance(3) && !w.calm {
			w.fly(func() { w.check(c, left, done) })
			return
		}
		if err == nil {
			err = c.Verify(a)
		}
		if err != nil {
			done(twophase.Response{}, err)
			return
		}
	}
	done(twophase.Response{}, nil)
}

// query reads a range at a timestamp, or at the one that the operation names.
func (w *world) query(r *span, op mvcc.Op, at base.Timestamp) (mvcc.RangeResult, error) {
	op.Range.At = cmp.Or(op.Range.At, at)
	err := cmp.Or(
		mvcc.Locked(w.view, []base.Span{op.Span}, op.Range.At),
		mvcc.CheckAt(op.Range.At, r.state.GCThreshold, base.MaxTimestamp),
	)
	if err != nil {
		return mvcc.RangeResult{}, err
	}
	return r.state.SpanLocks.Range(w.view, op.Span, op.Range, nil)
}

// writeTombstone continues a committed delete of a span by one key. It reports whether there is one.
func (w *world) writeTombstone(r *span) bool {
	l := r.state.SpanLocks.Unwritten()
	if l == nil {
		return false
	}
	chunk, err := mvcc.Chunk(w.view, l.Span, 1, 1<<20)
	res := w.apply(r, command.Header{Kind: command.KindTombstones}, &command.Tombstones{Span: chunk})
	if err = res.Outcome(err); err != nil {
		w.fail("%v", err)
	}
	w.count["tombstones"]++
	return err == nil
}

// disturb lets something happen to a range.
func (w *world) disturb() {
	r := w.ranges[w.r.IntN(len(w.ranges))]
	d := &r.state.Descriptor
	h := command.Header{SpanEpoch: d.SpanEpoch}
	switch n := w.r.IntN(12); {
	case r.gone:
	case n < 2: // another replica leads
		r.term++
		r.promised = 0
	case n < 5: // it is restarted, or installs a snapshot
		st, err := command.DecodeState(command.EncodeState(nil, r.state))
		if err != nil {
			w.fail("%v", err)
			return
		}
		r.state, r.term, r.promised = st, r.term+1, 0
		w.rebuild(r)
	case n == 5:
		w.split(r)
	case n == 6 && w.r.IntN(4) == 0:
		h.Kind = command.KindSetGCThreshold
		w.apply(r, h, &command.SetGCThreshold{
			Span: d.Span, GCThreshold: r.state.Clock - min(r.state.Clock, tick*base.Timestamp(w.r.IntN(20))),
		})
	case n == 6:
		w.writeTombstone(r)
	case n == 7:
		// a range's clock may be ahead
		h.Kind, h.Time = command.KindSweepAttempts, w.fetch()+tick*base.Timestamp(w.r.IntN(6))
		w.apply(r, h, &twophase.Sweep{})
	case n < 10:
		for _, h := range r.book.PreparedBefore(w.now - 10*tick) {
			w.recover(&h)
		}
	case d.Topic == 0 && d.Keyspace == w.deleted:
		h.Kind = command.KindClose
		res := w.apply(r, h, &twophase.Close{})
		if r.empty = r.empty || len(res.Responses) == 1 && !res.Responses[0].InUse; w.r.IntN(3) == 0 {
			w.split(r)
		}
		w.destroy()
	}
}

// split cuts a range at some key, if it has that.
func (w *world) split(r *span) {
	k, d := logical(w.pick(1)[0]), &r.state.Descriptor
	if d.Topic != 0 {
		k = keys.Partition(partitionOf(1))
	}
	if len(w.ranges) == 7 || !d.Span.ContainsKey(k) || string(d.Span.Start) == string(k) {
		return
	}
	h := command.Header{Kind: command.KindSplit, SpanEpoch: d.SpanEpoch}
	res := w.apply(r, h, &command.Split{Key: k, Right: base.RangeID(len(w.ranges) + 2)})
	if res.Split == nil {
		return
	}
	right, err := r.state.Inherit(w.view, res.Split)
	if err != nil {
		w.fail("%v", err)
		return
	}
	// Both go on with what the whole had promised.
	other := &span{state: right, promised: r.promised, empty: r.empty}
	w.ranges = append(w.ranges, other)
	w.rebuild(r)
	w.rebuild(other)
	w.count["split"]++
}

// rebuild gives a range what its replica remembers, from the store.
func (w *world) rebuild(r *span) {
	r.tries, r.known = mvcc.RequestLog{}, r.tries.Above(r.state.LastTimestamp)
	if err := r.book.Rebuild(w.view, r.state.Descriptor.Span); err != nil {
		w.fail("%v", err)
	}
}

// destroy deletes the keyspace once all its ranges have said that nobody needs them.
func (w *world) destroy() {
	for _, r := range w.ranges {
		if r.state.Descriptor.Topic == 0 && r.state.Descriptor.Keyspace == w.deleted && !r.empty {
			return
		}
	}
	for _, r := range w.ranges {
		r.gone = r.gone || r.state.Descriptor.Topic == 0 && r.state.Descriptor.Keyspace == w.deleted
	}
	w.log("the keyspace is gone")
	w.count["destroyed"]++
}
