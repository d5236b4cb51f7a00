package store

import (
	"cmp"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// maxLagWait is how long a read waits for a replica that lags, at most. A healthy one hears within
// a few milliseconds what is committed, and with the next heartbeat of the leader if that message
// got lost.
const maxLagWait = 300 * time.Millisecond

// Allow gets a barrier from the node that knows it, which is the range's orderer or, for the newest
// versions, whoever learns first what is committed. It calls done once the local replica has
// applied up to there. If that takes too long, the replica counts as behind, and the next try
// should go to another one.
func (s *Store) Allow(
	r base.RangeID, leader base.NodeID, b replica.ReadIndex, done func(at base.Timestamp, err error),
) {
	v, sent := s.Replica(r), s.opts.Clock.Coarse()
	if b.Newest && v != nil && v.Commits != 0 {
		leader = v.Commits
		s.reads.tailQueries.Add(1)
	}
	if leader == s.opts.Node {
		b.Apply, b.Done = true, func(reply wire.ReadIndexReply, err error) {
			noteFresh(v, sent, err)
			done(reply.At, err)
		}
		s.Submit(r, &b)
		return
	}
	if s.Level() < command.TwophaseLevel {
		b.Spans = nil // the orderer may not know them
	}
	body := (&wire.ReadIndex{At: b.At, Newest: b.Newest, Spans: b.Spans}).Append(nil)
	s.opts.Peers.Call(leader, wire.MethodReadIndex, r, body, b.Until.Sub(s.opts.Clock.Mono()),
		func(body []byte, err error) {
			var m wire.ReadIndexReply
			if err == nil {
				err = m.Decode(body)
			}
			if err != nil {
				done(0, err)
				return
			}
			now := s.opts.Clock.Mono()
			until := now.Add(min(maxLagWait, b.Until.Sub(now)/3)) // so there is time for another replica
			s.Submit(r, &replica.Wait{Mark: m.Mark, Until: until, Done: func(err error) {
				if v != nil && fault.KindOf(err) == fault.Deadline {
					v.Clean.Missed(m.Mark)
					err = fault.New(fault.Deadline, "the replica of range %d on node %d lacks the latest writes",
						r, s.opts.Node).OnRange(r).
						WithRemedy("read through another node, or try again")
				}
				noteFresh(v, sent, err)
				done(m.At, err)
			}})
		})
}

// noteFresh notes that a replica has applied up to where a barrier of this time said, unless that
// failed.
func noteFresh(v *replica.Visible, sent clock.Mono, err error) {
	if err == nil && v != nil {
		v.Clean.NewestAt(sent)
	}
}

// Serve evaluates a read on the local replica, as ReadLocal does, and says how if it is asked to.
// The path is that of replica.Visible.AtOnce.
func (s *Store) Serve(
	reserve func(bytes int) error, r base.RangeID, m *wire.ReadRequest, at base.Timestamp, path wire.ReadPath,
) (wire.ReadReply, error) {
	var info *wire.ReadInfo
	if v := s.Replica(r); v != nil {
		path = cmp.Or(path, v.Asked(m))
		if m.Explain {
			info = v.Explain(s.opts.Clock.Mono, m, path) // first, because the state only gets newer
			info.Node = s.opts.Node
		}
	}
	reply, err := s.readLocal(reserve, r, m.Reads, at, m.Local)
	if err == nil {
		s.reads.served[path].Add(1)
	}
	reply.Info = info
	return reply, err
}

// ReadLocal evaluates reads on the local replica, at a timestamp that a barrier allowed and up to
// which the replica has applied; at 0 it reads the newest versions. It runs on the caller's
// goroutine, because versions at or below at do not change any more. ReadLocal calls room, unless
// that is nil, before the answer grows by so many bytes, and ends with its error.
func (s *Store) ReadLocal(
	reserve func(bytes int) error, r base.RangeID, reads []wire.Read, at base.Timestamp,
) (wire.ReadReply, error) {
	return s.readLocal(reserve, r, reads, at, false)
}

// readLocal is ReadLocal, and says whether the read takes what is final here (K9) instead of the
// newest versions.
func (s *Store) readLocal(
	reserve func(bytes int) error, r base.RangeID, reads []wire.Read, at base.Timestamp, local bool,
) (wire.ReadReply, error) {
	reply, err := s.evaluate(reserve, r, reads, at, local)
	if err != nil {
		err = s.redirect(err, r, (&wire.ReadRequest{Reads: reads}).Spans()...)
	}
	return reply, err
}

func (s *Store) evaluate(
	reserve func(bytes int) error, r base.RangeID, reads []wire.Read, at base.Timestamp, local bool,
) (wire.ReadReply, error) {
	v := s.Replica(r)
	if v == nil {
		return wire.ReadReply{}, scheduler.NotHosted(r)
	}
	if v.Loading {
		return wire.ReadReply{}, command.RestoringError(r)
	}
	reply := wire.ReadReply{At: at, GCThreshold: v.GCThreshold, Results: make([]mvcc.RangeResult, len(reads))}
	if at == 0 {
		reply.At = v.LastTimestamp // later writes have higher stamps and stay out
	}
	from := storage.Reader(s.opts.Engine)
	if v.Locks != 0 {
		end, err := s.checkLocks(v, reads, at, local, &from, &reply)
		if err != nil {
			return reply, err
		}
		defer end()
	}
	for i := range reads {
		if !v.Descriptor.Span.Contains(reads[i].Span) {
			return reply, fault.New(fault.WrongRange, "range %d does not own all the keys asked for", r).OnRange(r)
		}
		o := reads[i].Options
		if readAt := cmp.Or(o.At, at); readAt != 0 && readAt < v.GCThreshold {
			return reply, Compacted(readAt, v.GCThreshold)
		}
		if gap, ok := v.Gaps.Around(cmp.Or(o.At, at)); ok {
			return reply, fault.New(fault.Compacted,
				"revision %d is between the backup from which the keys were restored and their return",
				cmp.Or(o.At, at)).
				WithRemedy("read at revision %d or earlier, or at %d or later", gap.After, gap.Before)
		}
		o.At = cmp.Or(o.At, reply.At)
		res, err := mvcc.Range(from, reads[i].Span, o, reserve)
		if fault.KindOf(err) == fault.Corrupt {
			s.opts.Fatal(err) // nothing that this node stores is to be trusted (S6)
		}
		if err != nil {
			return reply, err
		}
		reply.Results[i] = res
	}
	// The results may be wrong if the range lost the keys meanwhile or was destroyed, or if the
	// horizon passed the read (K8).
	before := v
	if v = s.Replica(r); v == nil {
		return wire.ReadReply{}, scheduler.NotHosted(r)
	}
	if (v.Replica != before.Replica || v.Descriptor.SpanEpoch != before.Descriptor.SpanEpoch) &&
		!plant.On(plant.ReadOvertaken) {
		return wire.ReadReply{}, fault.New(fault.WrongRange, "the span of range %d changed during the read",
			r).OnRange(r)
	}
	for i := range reads {
		if readAt := cmp.Or(reads[i].Options.At, at); readAt != 0 && readAt < v.GCThreshold {
			return wire.ReadReply{}, Compacted(readAt, v.GCThreshold)
		}
	}
	if before.GCThreshold < v.GCThreshold && reply.At < v.GCThreshold {
		return s.evaluate(reserve, r, reads, at, local) // the newest versions of then may be gone
	}
	return reply, nil
}

// checkLocks looks whether transactions that are being committed have locked what is read. One whose
// lock is above the timestamp of the read commits above it too. checkLocks may change where and at
// which timestamp the versions are to be read.
func (s *Store) checkLocks(
	v *replica.Visible, reads []wire.Read, at base.Timestamp, local bool, from *storage.Reader, reply *wire.ReadReply,
) (end func(), err error) {
	end = func() {}
	switch {
	case at != 0: // what is committed up to there no longer changes once its locks are gone
	case local && v.Settled >= v.GCThreshold:
		reply.At = v.Settled
		return end, nil
		// last stamp, locks and versions must be of one moment, because a transaction commits above
		// the stamps of its locks
	default:
		snapshot := s.opts.Engine.NewSnapshot()
		end = func() { _ = snapshot.Close() }
		*from = snapshot
		var st *command.State
		record, here, e := snapshot.Get(keys.RangeState(v.Descriptor.Range))
		if err = e; err == nil && !here {
			err = scheduler.NotHosted(v.Descriptor.Range)
		}
		if err == nil {
			st, err = command.DecodeState(record)
		}
		if err == nil && !plant.On(plant.NewestInSteps) {
			reply.At = st.LastTimestamp
		}
	}
	for i := 0; i < len(reads) && err == nil && !(at == 0 && plant.On(plant.LocksPassed)); i++ {
		err = mvcc.Locked(*from, []base.Span{reads[i].Span}, cmp.Or(reads[i].Options.At, reply.At))
	}
	if err != nil {
		end()
	}
	return end, err
}

// Compacted is the error of a read below the history horizon.
func Compacted(at, threshold base.Timestamp) *fault.Error {
	return fault.New(fault.Compacted, "revision %d is below the history horizon %d", at, threshold).
		WithRemedy("read at a later revision")
}
