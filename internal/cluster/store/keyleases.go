package store

import (
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
)

// keyLeases serves a linearizable read of a range's key leases.
func (h handlers) keyLeases(_ base.NodeID, c *wire.Call, done rpc.Done) {
	var m wire.KeyLeasesRequest
	if err := m.Decode(c.Body); err != nil {
		done(nil, err)
		return
	}
	s := h.store
	fail := func(err error) { done(nil, s.redirect(err, c.Range, m.Span)) }
	age := &replica.LeaseAge{Done: func(elapsed time.Duration, err error) {
		if err != nil {
			fail(err)
			return
		}
		h.serveRead(c, false, done, func(memory *admission.Call) ([]byte, error) {
			reply, err := s.readKeyLeases(c.Range, &m)
			if err != nil {
				return nil, s.redirect(err, c.Range, m.Span)
			}
			reply.Elapsed = elapsed
			b := reply.Append(nil)
			return b, memory.Hold(len(b))
		})
	}}
	if m.Span.IsPoint() && lease.ValidKey(m.Span.Start) {
		age.ID = lease.ID(m.Span.Start)
	}
	read := replica.ReadIndex{Newest: true, Until: h.peers.Deadline(c)}
	s.AwaitReadIndex(c.Range, s.Node(), read, func(_ base.Timestamp, err error) {
		if err != nil {
			fail(err)
			return
		}
		s.Submit(c.Range, age)
	})
}

func (s *Store) readKeyLeases(r base.RangeID, m *wire.KeyLeasesRequest) (reply wire.KeyLeases, err error) {
	snapshot := s.opts.Engine.NewSnapshot()
	defer snapshot.Close()
	switch st, err := statestore.StateIn(snapshot, r); {
	case err != nil:
		return reply, err
	case st.Restoring():
		return reply, command.RestoringError(r)
	case !st.Descriptor.Span.Contains(m.Span):
		return reply, fault.New(fault.WrongRange, "range %d does not own all of the requested leases", r).OnRange(r)
	}
	single := m.Span.IsPoint()
	err = lease.Visit(snapshot, m.Span, func(l *lease.Lease) bool {
		if reply.More = !single && len(reply.Leases) == int(m.Limit); !reply.More {
			reply.Leases = append(reply.Leases, *l)
		}
		return !reply.More && !single
	})
	if err == nil && single && len(reply.Leases) == 1 && m.Limit > 0 {
		reply.Entries, reply.More, err = lease.Entries(snapshot, m.Span.Start, m.From, int(m.Limit))
	}
	return reply, err
}
