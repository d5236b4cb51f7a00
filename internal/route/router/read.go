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

// readTask is a Task that reads one range: through the local replica if there is one that keeps
// up, else through another node's.
type readTask struct {
	Request
	req          wire.ReadRequest
	mustExist    bool          // there must be records: none yet is a reason to try again
	path         wire.ReadPath // see replica.Visible.AtOnce
	reply        wire.ReadReply
	done         func(wire.ReadReply, error) // of a read that was begun
	ownTimestamp bool                        // ask.At is of the read itself: see locked
	final        *finalReplica               // of earlier reads at the same timestamp; nil if there are none
}

// finalReplica names a local replica whose state up to a timestamp no longer changes in a span, because a
// barrier has allowed a read of that (K4). Later reads of parts of it, at that timestamp, need no
// barrier.
type finalReplica struct {
	id        base.RangeID
	replica   base.ReplicaID
	spanEpoch uint64
}

func finalAt(v *replica.Visible) finalReplica {
	return finalReplica{v.Descriptor.Range, v.Replica, v.Descriptor.SpanEpoch}
}

func newReadTask(req wire.ReadRequest) *readTask {
	t := &readTask{req: req}
	t.Task, t.Span, t.Only = t, req.Reads[0].Span, req.From
	for i := range req.Reads[1:] {
		t.Span = Join(t.Span, req.Reads[i+1].Span)
	}
	return t
}

// Read reads spans, all at one timestamp. If several ranges hold them, the read is linearizable
// unless it is at a given timestamp. One that the oracle has not issued is a FutureRevision (K5).
func (r *Router) Read(ctx context.Context, req wire.ReadRequest) (wire.ReadReply, error) {
	if all := r.store.Level(); req.Reads[0].Options.History && all < command.HistoryLevel {
		return wire.ReadReply{}, fault.New(fault.Unavailable,
			"not every node of the cluster is known to list the versions of keys").
			WithRemedy("try again in a moment; if it stays so, run this version on all nodes")
	}
	if req.At != 0 {
		fresh, err := r.FreshTimestamp(ctx)
		if err == nil && req.At > fresh {
			err = futureRevision(req.At, fresh)
		}
		if err != nil {
			return wire.ReadReply{}, err
		}
	}
	return r.read(ctx, req)
}

// read is Read for timestamps that were issued.
func (r *Router) read(ctx context.Context, req wire.ReadRequest) (wire.ReadReply, error) {
	ctx, cancel := r.Bound(ctx)
	defer cancel()
	reply, err := newReadTask(req).await(ctx, r)
	if fault.KindOf(err) != fault.WrongRange {
		return reply, err
	}
	for {
		if reply, err = r.readParts(ctx, req); !overtakenByGC(&req, err) {
			return reply, err
		}
	}
}

// overtakenByGC says that a read failed because the horizon of history has passed the fresh timestamp
// that it got (K8). It begins anew, at a later one.
func overtakenByGC(req *wire.ReadRequest, err error) bool {
	return fault.KindOf(err) == fault.Compacted && req.At == 0 &&
		!slices.ContainsFunc(req.Reads, func(r wire.Read) bool { return r.Options.At != 0 })
}

// await does a read of one range, in one go. WrongRange says that several ranges hold its spans.
func (t *readTask) await(ctx context.Context, r *Router) (wire.ReadReply, error) {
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
	ctx context.Context, timeout time.Duration, req wire.ReadRequest, done func(wire.ReadReply, error),
) bool {
	// The read may wait for a barrier that is under way, and then for its own. No timer watches
	// it, so there must be time for both.
	if withCallerMargin(timeout) < 2*r.opts.Attempt+ShortestBegun/2 {
		return false
	}
	t := newReadTask(req)
	t.Gated, t.done = true, done
	return r.Begin(ctx, timeout, &t.Request)
}

// BeginReadAt begins a read of one range at a timestamp that was issued. It ends as Locked after it
// has found a lock so many times. done is called once, within timeout, which is not below
// ShortestBegun, on a goroutine that must not be blocked.
func (r *Router) BeginReadAt(
	ctx context.Context, timeout time.Duration, req wire.ReadRequest, maxLockRetries int, done func(wire.ReadReply, error),
) {
	t := newReadTask(req)
	t.MaxLockRetries, t.done = maxLockRetries, done
	r.Begin(ctx, timeout, &t.Request)
}

// Send implements Task.
func (t *readTask) Send(*Request) {
	r, id := t.router, t.route.Desc.Range
	v := r.store.Replica(id)
	if v == nil || v.Fenced && (!t.req.Local || t.orphaned()) || r.store.Disk().Full(id) ||
		t.Only != 0 && t.Only != r.store.Node() {
		t.serveRemote()
		return
	}
	t.path = v.AtOnce(r.store.Clock().Mono, &t.req)
	switch {
	case t.final != nil && *t.final == finalAt(v):
		t.serveLocal(t.req.At, nil)
	case t.path != 0:
		t.serveLocal(0, nil)
	case v.Behind() && t.Only == 0:
		t.serveRemote()
	case t.req.At != 0: // no other read can use its barrier
		r.allow(&t.Request, replica.ReadIndex{At: t.req.At, Spans: t.req.Spans()}, t.deadline,
			func(at base.Timestamp, err error) {
				t.step(func() {
					if t.final != nil && err == nil {
						*t.final = finalAt(v)
					}
					t.serveLocal(at, err)
				})
			})
	default:
		r.shareReadIndex(t)
	}
}

// orphaned says whether the data of the local replica was given up, so that not even old versions
// are read there.
func (t *readTask) orphaned() bool {
	own, _ := t.route.Desc.ReplicaOn(t.router.store.Node())
	return own.Role == base.RoleOrphan
}

// serveLocal reads the local replica once a barrier allows it. The caller's goroutine does so if it
// waits.
func (t *readTask) serveLocal(at base.Timestamp, err error) {
	if err == nil {
		t.reply, err = t.serve(at)
	}
	t.handleResult(err)
}

// serve reads the local replica. A read that was begun must not wait for other scans. It need not:
// such reads share few goroutines.
func (t *readTask) serve(at base.Timestamp) (wire.ReadReply, error) {
	s, id := t.router.store, t.route.Desc.Range
	if t.steps != nil && t.req.Scans() {
		end, err := s.BeginScan(t.ctx, id, t.Left())
		if err != nil {
			return wire.ReadReply{}, err
		}
		defer end()
	}
	return s.Serve(admission.Room(t.ctx), id, &t.req, at, t.path)
}

// handleResult judges the answer.
func (t *readTask) handleResult(err error) {
	if err == nil && t.mustExist && len(t.reply.Results[0].KVs) == 0 {
		err = noCatalogue()
	}
	if t.ownTimestamp && fault.KindOf(err) == fault.Compacted {
		t.req.At, t.ownTimestamp = 0, false
	}
	if overtakenByGC(&t.req, err) {
		err = fault.Wrap(fault.Restamp, err, "history was compacted during the read")
	}
	if fault.KindOf(err) == fault.Locked && t.req.At == 0 && !t.req.Local {
		t.retryAtFixedTimestamp(err)
		return
	}
	t.handleError(err)
}

// retryAtFixedTimestamp has a read that met a lock go on at a fresh timestamp. So it waits for that transaction,
// and not for those that come after it.
func (t *readTask) retryAtFixedTimestamp(cause error) {
	t.state.Store(waiting)
	t.router.store.Timestamps().FetchTimestamps(1, func(at base.Timestamp, err error) {
		t.step(func() {
			if err == nil {
				t.req.At, t.req.Newest, t.ownTimestamp = at, false, true
			}
			t.handleError(cause)
		})
	})
}

// serveRemote has another node serve the read: the one that must, else the nearest whose replica can
// without the orderer, else the orderer's.
func (t *readTask) serveRemote() {
	r, req, began := t.router, t.req, t.router.store.Clock().Coarse()
	if req.From == 0 && t.attempt == 0 {
		req.From = r.latencies.pick(r.store.Node(), &t.route.Desc, &req)
	}
	if t.target = req.From; t.target == 0 {
		t.Leader()
	}
	to := t.target
	r.peers.Call(to, wire.MethodRead, t.route.Desc.Range, req.Append(nil), min(t.Left(), r.opts.Attempt),
		func(b []byte, err error) {
			if req.From != 0 {
				r.latencies.recordLatency(to, r.store.Clock().Coarse().Sub(began), err)
			}
			t.step(func() { t.handleRemoteReply(b, err) })
		})
}

// handleRemoteReply takes another node's answer.
func (t *readTask) handleRemoteReply(b []byte, err error) {
	if err == nil {
		if err = admission.Hold(t.ctx, len(b)); err == nil {
			err = t.reply.Decode(b)
		}
	}
	t.handleResult(err)
}

// Done implements Task.
func (t *readTask) Done(err error) {
	if err != nil {
		t.done(wire.ReadReply{}, err)
		return
	}
	t.done(t.reply, nil)
}

// readIndexKey is the key by which reads share a barrier: their range and the kind of timestamp that
// they need.
type readIndexKey struct {
	id     base.RangeID
	newest bool
}

// shareReadIndex asks for a barrier, or lets the read share the next one if one is under way.
func (r *Router) shareReadIndex(t *readTask) {
	b := readIndexKey{t.route.Desc.Range, t.req.Newest}
	if r.readIndexes.Add(b, t) {
		r.requestReadIndex(b, r.readIndexes.Take(b))
	}
}

// requestReadIndex asks for one barrier for all reads of a batch: each arrived before it (T4, K4).
func (r *Router) requestReadIndex(b readIndexKey, batch []*readTask) {
	var latest clock.Mono
	var spans []base.Span
	for _, t := range batch {
		latest = max(latest, t.deadline)
		if !b.newest {
			spans = append(spans, t.req.Spans()...)
		}
	}
	latest = min(latest, r.store.Clock().Mono().Add(r.opts.Attempt))
	r.allow(&batch[0].Request, replica.ReadIndex{Newest: b.newest, Spans: spans}, latest,
		func(at base.Timestamp, err error) {
			// This goroutine is a worker's or a connection's: others go on from here.
			if next := r.readIndexes.Take(b); next != nil {
				r.opts.Background(func() { r.requestReadIndex(b, next) })
			}
			r.allowed(batch, at, err)
		})
}

// allowed lets the reads of a batch go on: each on the goroutine that waits for it, the others
// one after another. It uses up the slice.
func (r *Router) allowed(batch []*readTask, at base.Timestamp, err error) {
	begun := batch[:0]
	for _, t := range batch {
		if t.steps != nil {
			t.steps <- func() { t.serveLocal(at, err) }
		} else {
			begun = append(begun, t)
		}
	}
	if len(begun) > 0 {
		r.opts.Background(func() {
			for _, t := range begun {
				if t.resume() {
					t.serveLocal(at, err)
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
