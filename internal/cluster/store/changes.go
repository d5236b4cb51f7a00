package store

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
)

// maxChangesBytes limits the size of a reply with changes, apart from its last change.
const maxChangesBytes = 2 << 20

// ChangesCall is a request for changes, with the information that the store needs to serve it.
type ChangesCall struct {
	*wire.ChangesRequest
	Range  base.RangeID
	Caller base.NodeID
	Leader base.NodeID // the presumed leader of the range
	Until  clock.Mono  // deadline
}

// ReadChanges reads the change feed of a local replica. It calls `done` once, on another goroutine.
func (s *Store) ReadChanges(c ChangesCall, done func(wire.Changes, error)) {
	fail := func(err error) { done(wire.Changes{}, s.redirect(err, c.Range, c.Span)) }
	find := &replica.FindChanges{Span: c.Span, From: c.From, Done: func(found replica.FoundChanges, err error) {
		s.opts.After(0, func() {
			var reply wire.Changes
			if err == nil {
				reply, err = s.loadChanges(&c, &found)
			}
			if err != nil {
				fail(err)
				return
			}
			reply.More = reply.More || found.Deleting
			done(reply, nil)
		})
	}}
	if c.Wait {
		now := s.opts.Clock.Coarse()
		find.Waiter, find.WaitUntil = c.Caller, now.Add(c.Until.Sub(now)/2)
	}
	if !c.Close {
		s.Submit(c.Range, find)
		return
	}
	s.AwaitReadIndex(c.Range, c.Leader, replica.ReadIndex{Until: c.Until}, func(_ base.Timestamp, err error) {
		if err != nil {
			find.Reject(err)
			return
		}
		s.Submit(c.Range, find)
	})
}

// loadChanges reads the changes that a replica has found from the state store.
func (s *Store) loadChanges(c *ChangesCall, found *replica.FoundChanges) (reply wire.Changes, err error) {
	v := found.View
	oldest := max(v.GCThreshold, v.Gaps.End())
	// A restore replaces keys without reporting changes, so it ends running watches too.
	if c.New && c.From.At < oldest || c.From.At < v.Gaps.End() {
		return wire.Changes{Oldest: oldest}, nil
	}
	page, maxBytes := found.Page, min(max(int(c.MaxBytes), 1), maxChangesBytes)
	if !found.MustScan && len(page.Versions) == 0 {
		return wire.Changes{Next: page.End}, nil
	}
	if found.MustScan {
		page, err = s.scanChanges(c, page.End, maxBytes)
	}
	if err == nil {
		reply.List, reply.Next, err = feed.Read(s.opts.Engine, page, c.WithPrev, maxBytes)
		reply.More = reply.Next.Before(found.End)
	}
	if err != nil {
		return reply, s.failIfCorrupt(err)
	}
	// Check that the store still had the versions. The check uses the stored state, because a
	// snapshot replaces the data shortly before the replica publishes its new state.
	st, err := statestore.StateIn(s.opts.Engine, c.Range)
	switch {
	case err != nil:
		return reply, err
	case st.Replica != v.Replica || st.Descriptor.SpanEpoch != v.Descriptor.SpanEpoch:
		return reply, fault.New(fault.WrongRange, "the span of range %d changed during the read", c.Range).
			OnRange(c.Range)
	case c.From.At <= command.Collectable(st.GCThreshold, st.Clock):
		return wire.Changes{Oldest: max(oldest, st.GCThreshold)}, nil
	}
	return reply, nil
}

func (s *Store) scanChanges(c *ChangesCall, end feed.Position, maxBytes int) (feed.Page, error) {
	if !c.Span.IsPoint() {
		wait := max(time.Millisecond, c.Until.Sub(s.opts.Clock.Coarse())/2)
		endScan, err := s.BeginScan(context.Background(), c.Range, wait)
		if err != nil {
			return feed.Page{}, err
		}
		defer endScan()
	}
	return feed.Scan(s.opts.Engine, c.Span, c.From, end, maxBytes)
}

// changes serves a node that has no usable replica of the range. Only the leader does, because
// another replica could lag without noticing.
func (h handlers) changes(from base.NodeID, c *wire.Call, done rpc.Done) {
	var m wire.ChangesRequest
	err := m.Decode(c.Body)
	if v := h.store.Replica(c.Range); err == nil && v != nil && !v.IsLeader {
		err = h.store.redirect(fault.NotLeaderOf(c.Range, v.Leader), c.Range, m.Span)
	}
	if err != nil {
		done(nil, err)
		return
	}
	call := ChangesCall{&m, c.Range, from, h.store.Node(), h.peers.Deadline(c)}
	h.store.ReadChanges(call, func(reply wire.Changes, err error) {
		if err != nil {
			done(nil, err)
			return
		}
		done(reply.Append(nil), nil)
	})
}
