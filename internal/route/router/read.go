package router

import (
	"context"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// reading is a Task that reads one range: through the local replica if there is one that keeps
// up, else through another node's.
type reading struct {
	Request
	ask   wire.ReadRequest
	some  bool          // there must be records: none yet is a reason to try again
	path  wire.ReadPath // see replica.Visible.AtOnce
	reply wire.ReadReply
	done  func(wire.ReadReply, error) // of a read that was begun
	late  bool                        // ask.At is of the read itself: see locked
	final *final                      // of earlier reads at the same timestamp; nil if there are none
}

// final names a local replica whose state up to a timestamp no longer changes in a span, because a
// barrier has allowed a read of that (K4). Later reads of parts of it, at that timestamp, need no
// barrier.
type final struct {
	id        base.RangeID
	replica   base.ReplicaID
	spanEpoch uint64
}

func finalAt(v *replica.Visible) final {
	return final{v.Descriptor.Range, v.Replica, v.Descriptor.SpanEpoch}
}

func newReading(ask wire.ReadRequest) *reading {
	t := &reading{ask: ask}
	t.Task, t.Span, t.Only = t, ask.Reads[0].Span, ask.From
	for i := range ask.Reads[1:] {
		t.Span = Join(t.Span, ask.Reads[i+1].Span)
	}
	return t
}

// Read reads spans, all at one timestamp. If several ranges hold them, the read is linearizable
// unless it is at a given timestamp. One that the oracle has not issued is a FutureRevision (K5).
func (r *Router) Read(ctx context.Context, ask wire.ReadRequest) (wire.ReadReply, error) {
	if all := r.store.Level(); ask.Reads[0].Options.History && all < command.HistoryLevel {
		return wire.ReadReply{}, fault.New(fault.Unavailable,
			"not every node of the cluster is known to list the versions of keys").
			WithRemedy("try again in a moment; if it stays so, run this version on all nodes")
	}
	if ask.At != 0 {
		fresh, err := r.FreshTimestamp(ctx)
		if err == nil && ask.At > fresh {
			err = future(ask.At, fresh)
		}
		if err != nil {
			return wire.ReadReply{}, err
		}
	}
	return r.read(ctx, ask)
}

// read is Read for timestamps that were issued.
func (r *Router) read(ctx context.Context, ask wire.ReadRequest) (wire.ReadReply, error) {
	ctx, cancel := r.Bound(ctx)
	defer cancel()
	reply, err := newReading(ask).await(ctx, r)
	if fault.KindOf(err) != fault.WrongRange {
		return reply, err
	}
	for {
		if reply, err = r.readParts(ctx, ask); !overtaken(&ask, err) {
			return reply, err
		}
	}
}

// overtaken says that a read failed because the horizon of history has passed the fresh timestamp
// that it got (K8). It begins anew, at a later one.
func overtaken(ask *wire.ReadRequest, err error) bool {
	return fault.KindOf(err) == fault.Compacted && ask.At == 0 &&
		!slices.ContainsFunc(ask.Reads, func(r wire.Read) bool { return r.Options.At != 0 })
}

// await does a read of one range, in one go. WrongRange says that several ranges hold its spans.
func (t *reading) await(ctx context.Context, r *Router) (wire.ReadReply, error) {
	t.Gated = true
	if err := r.Do(ctx, &t.Request); err != nil {
		return wire.ReadReply{}, err
	}
	return t.reply, nil
}

// BeginRead begins a read of the newest versions, from any node. done is called once, within
// timeout, on a goroutine that does other reads too. False means that nothing was begun: Read can
// do it.
func (r *Router) BeginRead(
	ctx context.Context, timeout time.Duration, ask wire.ReadRequest, done func(wire.ReadReply, error),
) bool {
	// The read may wait for a barrier that is under way, and then for its own. No timer watches
	// it, so there must be time for both.
	if callersPart(timeout) < 2*r.opts.Attempt+ShortestBegun/2 {
		return false
	}
	t := newReading(ask)
	t.Gated, t.done = true, done
	return r.Begin(ctx, timeout, &t.Request)
}

// BeginReadAt begins a read of one range at a timestamp that was issued. It ends as Locked after it
// has found a lock so many times. done is called once, within timeout, which is not below
// ShortestBegun, on a goroutine that must not be blocked.
func (r *Router) BeginReadAt(
	ctx context.Context, timeout time.Duration, ask wire.ReadRequest, looks int, done func(wire.ReadReply, error),
) {
	t := newReading(ask)
	t.MaxLockRetries, t.done = looks, done
	r.Begin(ctx, timeout, &t.Request)
}

// Send implements Task.
func (t *reading) Send(*Request) {
	r, id := t.router, t.route.Desc.Range
	v := r.store.Replica(id)
	if v == nil || v.Fenced && (!t.ask.Local || t.orphaned()) || r.store.Disk().Full(id) ||
		t.Only != 0 && t.Only != r.store.Node() {
		t.there()
		return
	}
	t.path = v.AtOnce(r.store.Clock().Mono, &t.ask)
	switch {
	case t.final != nil && *t.final == finalAt(v):
		t.here(t.ask.At, nil)
	case t.path != 0:
		t.here(0, nil)
	case v.Behind() && t.Only == 0:
		t.there()
	case t.ask.At != 0: // no other read can use its barrier
		r.allow(&t.Request, replica.ReadIndex{At: t.ask.At, Spans: t.ask.Spans()}, t.deadline,
			func(at base.Timestamp, err error) {
				t.step(func() {
					if t.final != nil && err == nil {
						*t.final = finalAt(v)
					}
					t.here(at, err)
				})
			})
	default:
		r.shareBarrier(t)
	}
}

// orphaned says whether the data of the local replica was given up, so that not even old versions
// are read there.
func (t *reading) orphaned() bool {
	own, _ := t.route.Desc.ReplicaOn(t.router.store.Node())
	return own.Role == base.RoleOrphan
}

// here reads the local replica once a barrier allows it. The caller's goroutine does so if it
// waits.
func (t *reading) here(at base.Timestamp, err error) {
	if err == nil {
		t.reply, err = t.serve(at)
	}
	t.read(err)
}

// serve reads the local replica. A read that was begun must not wait for other scans. It need not:
// such reads share few goroutines.
func (t *reading) serve(at base.Timestamp) (wire.ReadReply, error) {
	s, id := t.router.store, t.route.Desc.Range
	if t.steps != nil && t.ask.Scans() {
		end, err := s.BeginScan(t.ctx, id, t.Left())
		if err != nil {
			return wire.ReadReply{}, err
		}
		defer end()
	}
	return s.Serve(admission.Room(t.ctx), id, &t.ask, at, t.path)
}

// read judges the answer.
func (t *reading) read(err error) {
	if err == nil && t.some && len(t.reply.Results[0].KVs) == 0 {
		err = noCatalogue()
	}
	if t.late && fault.KindOf(err) == fault.Compacted {
		t.ask.At, t.late = 0, false
	}
	if overtaken(&t.ask, err) {
		err = fault.Wrap(fault.Restamp, err, "history was compacted during the read")
	}
	if fault.KindOf(err) == fault.Locked && t.ask.At == 0 && !t.ask.Local {
		t.locked(err)
		return
	}
	t.judge(err)
}

// locked has a read that met a lock go on at a fresh timestamp. So it waits for that transaction,
// and not for those that come after it.
func (t *reading) locked(why error) {
	t.state.Store(waiting)
	t.router.store.Timestamps().FetchTimestamps(1, func(at base.Timestamp, err error) {
		t.step(func() {
			if err == nil {
				t.ask.At, t.ask.Newest, t.late = at, false, true
			}
			t.judge(why)
		})
	})
}

// there has another node serve the read: the one that must, else the nearest whose replica can
// without the orderer, else the orderer's.
func (t *reading) there() {
	r, ask, began := t.router, t.ask, t.router.store.Clock().Coarse()
	if ask.From == 0 && t.attempt == 0 {
		ask.From = r.near.pick(r.store.Node(), &t.route.Desc, &ask)
	}
	if t.asked = ask.From; t.asked == 0 {
		t.Leader()
	}
	to := t.asked
	r.peers.Call(to, wire.MethodRead, t.route.Desc.Range, ask.Append(nil), min(t.Left(), r.opts.Attempt),
		func(b []byte, err error) {
			if ask.From != 0 {
				r.near.answered(to, r.store.Clock().Coarse().Sub(began), err)
			}
			t.step(func() { t.arrived(b, err) })
		})
}

// arrived takes another node's answer.
func (t *reading) arrived(b []byte, err error) {
	if err == nil {
		if err = admission.Hold(t.ctx, len(b)); err == nil {
			err = t.reply.Decode(b)
		}
	}
	t.read(err)
}

// Done implements Task.
func (t *reading) Done(err error) {
	if err != nil {
		t.done(wire.ReadReply{}, err)
		return
	}
	t.done(t.reply, nil)
}

// barrier is the key by which reads share a barrier: their range and the kind of timestamp that
// they need.
type barrier struct {
	id     base.RangeID
	newest bool
}

// shareBarrier asks for a barrier, or lets the read share the next one if one is under way.
func (r *Router) shareBarrier(t *reading) {
	b := barrier{t.route.Desc.Range, t.ask.Newest}
	if r.barriers.Add(b, t) {
		r.askBarrier(b, r.barriers.Take(b))
	}
}

// askBarrier asks for one barrier for all reads of a batch: each arrived before it (T4, K4).
func (r *Router) askBarrier(b barrier, batch []*reading) {
	var latest clock.Mono
	var spans []base.Span
	for _, t := range batch {
		latest = max(latest, t.deadline)
		if !b.newest {
			spans = append(spans, t.ask.Spans()...)
		}
	}
	latest = min(latest, r.store.Clock().Mono().Add(r.opts.Attempt))
	r.allow(&batch[0].Request, replica.ReadIndex{Newest: b.newest, Spans: spans}, latest,
		func(at base.Timestamp, err error) {
			// This goroutine is a worker's or a connection's: others go on from here.
			if next := r.barriers.Take(b); next != nil {
				r.opts.Background(func() { r.askBarrier(b, next) })
			}
			r.allowed(batch, at, err)
		})
}

// allowed lets the reads of a batch go on: each on the goroutine that waits for it, the others
// one after another. It uses up the slice.
func (r *Router) allowed(batch []*reading, at base.Timestamp, err error) {
	begun := batch[:0]
	for _, t := range batch {
		if t.steps != nil {
			t.steps <- func() { t.here(at, err) }
		} else {
			begun = append(begun, t)
		}
	}
	if len(begun) > 0 {
		r.opts.Background(func() {
			for _, t := range begun {
				if t.resume() {
					t.here(at, err)
				}
			}
		})
	}
}

// allow calls done once the local replica may serve a read of the request.
func (r *Router) allow(t *Request, b replica.ReadIndex, deadline clock.Mono, done func(base.Timestamp, error)) {
	b.Until = deadline
	r.store.Allow(t.route.Desc.Range, t.Leader(), b, done)
}
