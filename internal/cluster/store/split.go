package store

import (
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// ClaimSplit implements replica.Env.
func (e env) ClaimSplit(r base.RangeID, split *command.Split) (removed, ok bool) {
	s := e.store
	v := s.Replica(r)
	if v == nil { // the replica is being removed
		return false, false
	}
	taken := base.Span{Start: split.Key, End: v.Descriptor.Span.End}
	if s.spans.claimFrom(r, split.Right, taken) != nil {
		return false, false
	}
	removed, err := s.opts.Log.HasTombstone(logstore.Tombstone{Range: split.Right, Replica: v.Replica})
	if err != nil {
		s.opts.Fatal(err)
	}
	// The log of a damaged replica may have left the split behind. It then needs a snapshot.
	return removed || s.damaged.accepts(split.Right, command.FirstMark.Index) != nil, true
}

// EndSplit implements replica.Env.
func (e env) EndSplit(right base.RangeID, first *command.State, lead bool, inherited replica.Item) {
	if first == nil {
		e.store.spans.release(right)
		return
	}
	e.store.spans.begins(&first.Descriptor)
	e.store.begin(first, lead, inherited)
}

// begin starts a replica from a state that is already in the engine. The caller must have claimed
// the range (see spanTable.claim), and begin releases that claim.
//
// The work runs on the worker that will own the replica, because only that worker is allowed to use
// the range's log. If a log survives from before a crash, begin keeps it. Other replicas rely on
// the entries and the vote in that log.
func (s *Store) begin(st *command.State, lead bool, first ...replica.Item) {
	r := st.Descriptor.Range
	s.worker(r).Do(func(w *scheduler.Worker) {
		defer s.spans.release(r)
		rep, err := s.reopen(st)
		if err != nil {
			s.panicked(err)
			return
		}
		s.spans.add(rep)
		now := s.opts.Clock.Mono()
		for _, item := range first {
			rep.Deliver(now, item)
		}
		rep.Deliver(now, replica.Configure{
			Protocol: st.Descriptor.Protocol, Configuration: replication.ConfigurationOf(&st.Descriptor),
		})
		// Start the campaign before the replica receives the requests queued in its mailbox. Those
		// requests then wait for the election instead of being rejected.
		if lead {
			rep.Deliver(now, replica.Campaign{})
		}
		w.Add(rep)
		v := rep.Visible()
		s.opts.Observe.ReplicaCreated(observe.Replica{
			Range: r, Replica: v.Replica, Index: v.Applied.Index, Term: v.Term,
		})
		if m := s.pending.take(now, r, s.opts.ElectionTimeout()); m != nil {
			_ = s.Post(r, (*replica.Message)(m))
		}
	})
}
