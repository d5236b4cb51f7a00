package simtest

import (
	"cmp"
	"context"
	"iter"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/route/txn"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Some code of the product waits for answers, and in a simulated process nothing may wait. So it is
// a coroutine, which each answer resumes.

// waiting is such a coroutine. To transactions it is the ranges, as its node reaches them.
type waiting struct {
	*node
	yield func(begin func(resume func())) bool
	stop  func()
	over  bool
}

// waits begins work in the process of a node.
func (n *node) waits(work func(*waiting)) *waiting {
	s := &waiting{node: n}
	next, stop := iter.Pull(func(yield func(func(resume func())) bool) {
		defer func() {
			if s.over {
				_ = recover() // see await
			}
			s.over = true
		}()
		s.yield = yield
		work(s)
	})
	s.stop = func() { s.over = true; stop() }
	var resume func()
	resume = func() {
		if begin, more := next(); more {
			begin(func() { n.afterFunc(0, resume) })
		}
	}
	resume()
	return s
}

// await begins something and waits until it calls resume. If nobody waits for the work any more, it
// ends here.
func (s *waiting) await(begin func(resume func())) {
	if !s.yield(begin) {
		panic("nobody waits")
	}
}

// work runs what a process does on its own, until it is done or the process ends.
func (n *node) work(f func(txn.Ranges)) {
	n.afterFunc(0, func() {
		n.works = slices.DeleteFunc(n.works, func(s *waiting) bool { return s.over })
		n.works = append(n.works, n.waits(func(s *waiting) { f(s) }))
	})
}

// within runs f in the process of a node for a client, which waits for a while.
func within[T any](w *World, n *node, f func(*waiting) (T, error), done func(T, error)) {
	var s *waiting
	inside(w, n, routerTime, func(answer func(T, error)) {
		s = n.waits(func(s *waiting) { answer(f(s)) })
	}, func(v T, err error) {
		if s != nil {
			s.stop() // its node may be gone
		}
		done(v, err)
	})
}

// Range implements txn.Ranges.
func (s *waiting) Range(
	_ context.Context, reads []mvcc.Op, at base.Timestamp,
) (results []mvcc.RangeResult, _ base.Timestamp, err error) {
	if at == 0 {
		s.await(func(resume func()) {
			s.store.Timestamps().FetchTimestamps(1, func(t base.Timestamp, e error) {
				at, err = t, e
				resume()
			})
		})
	}
	results = make([]mvcc.RangeResult, len(reads))
	for i := 0; i < len(reads) && err == nil; i++ {
		results[i], err = s.read(reads[i].Span, reads[i].Range, cmp.Or(reads[i].Range.At, at))
	}
	return results, at, err
}

// read reads a span, whose ranges may change meanwhile.
func (s *waiting) read(span base.Span, o mvcc.RangeOptions, at base.Timestamp) (res mvcc.RangeResult, err error) {
	s.await(func(resume func()) {
		ask := wire.ReadRequest{At: at, Reads: []wire.Read{{Span: span, Options: o}}}
		s.router.BeginReadAt(context.Background(), routerTime, ask, 0, func(reply wire.ReadReply, e error) {
			if err = e; e == nil {
				res = reply.Results[0]
			}
			resume()
		})
	})
	if rt, ok := s.router.CachedRoute(span.Start); fault.KindOf(err) == fault.WrongRange && ok &&
		!rt.Desc.Span.Contains(span) {
		parts := make([]mvcc.RangeResult, 2)
		end := rt.Desc.Span.End
		if parts[0], err = s.read(base.Span{Start: span.Start, End: end}, o.Part(0), at); err == nil {
			parts[1], err = s.read(base.Span{Start: end, End: span.End}, o.Part(0), at)
		}
		return o.Merge(parts), err
	}
	return res, err
}

// Keyspaces implements txn.Ranges.
func (s *waiting) Keyspaces(ctx context.Context) ([]catalogue.Keyspace, error) {
	found, _, err := s.Range(ctx, []mvcc.Op{{Kind: mvcc.OpRange, Span: catalogue.KeyspacesSpan()}}, 0)
	if err != nil {
		return nil, err
	}
	return mvcc.DecodeValues(found[0].KVs, catalogue.KeyspaceTable.Decode)
}

// Commit implements txn.Ranges.
func (s *waiting) Commit(
	_ context.Context, by base.RequestAttempt, u *mvcc.Update, items []timeline.Item,
) (at base.Timestamp, err error) {
	if by.Request == (base.RequestID{}) && !s.router.AssignRequestID(&by.Request) {
		return 0, errDown // the node has heard no time yet
	}
	s.amid(items)
	s.await(func(resume func()) {
		s.txns.Begin(routerTime, by, u, items, func(t base.Timestamp, e error) {
			at, err = t, e
			resume()
		})
	})
	return at, err
}

// ChangeLease implements txn.Ranges.
func (s *waiting) ChangeLease(_ context.Context, op lease.Op) (lease.Result, error) {
	res, _, err := s.changeLease(base.RequestID{}, op)
	return res, err
}

func (s *waiting) changeLease(id base.RequestID, op lease.Op) (res lease.Result, at base.Timestamp, err error) {
	s.await(func(resume func()) {
		b := &lease.Batch{Ops: []lease.Op{op}}
		s.router.BeginLeases(context.Background(), routerTime, id, b, func(all router.LeaseResults, e error) {
			if err = e; e == nil {
				res, at = all.List[0], all.At
			}
			resume()
		})
	})
	return res, at, err
}

// ReadLeases implements txn.Ranges.
func (s *waiting) ReadLeases(_ context.Context, req wire.KeyLeasesRequest) (reply wire.KeyLeases, err error) {
	s.await(func(resume func()) {
		s.router.BeginReadLeases(routerTime, req, func(r wire.KeyLeases, e error) {
			reply, err = r, e
			resume()
		})
	})
	return reply, err
}

// Reserve implements txn.Ranges.
func (s *waiting) Reserve(_ context.Context, turn *txn.Reservation) (err error) {
	s.await(func(resume func()) {
		s.txns.BeginReserve(routerTime, turn, func(e error) {
			err = e
			resume()
		})
	})
	return err
}

// Pause implements txn.Ranges.
func (s *waiting) Pause(_ context.Context, d time.Duration) bool {
	s.await(func(resume func()) { s.afterFunc(d, resume) })
	return true
}
