package store

import (
	"cmp"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// ReadEvents answers a question about events from one snapshot of a local replica, which has
// applied as far as a barrier said.
func (s *Store) ReadEvents(r base.RangeID, ask *wire.EventRead) (*wire.EventReadReply, error) {
	snapshot := s.opts.Engine.NewSnapshot()
	defer snapshot.Close()
	reply, err := readEvents(snapshot, s.opts.Engine.DiskUsage, r, ask)
	if fault.KindOf(err) == fault.Corrupt {
		s.opts.Fatal(err) // nothing that this node stores is to be trusted (S6)
	}
	return reply, s.redirect(err, r, ask.Span())
}

// Survey says how many events of a topic's range are pending, and how far its groups are behind, as
// its replica on this node knows.
func (s *Store) Survey(r base.RangeID) (timeline.Survey, error) {
	snapshot := s.opts.Engine.NewSnapshot()
	defer snapshot.Close()
	st, err := stateOf(snapshot, r)
	if err != nil {
		return timeline.Survey{}, err
	}
	found, err := timeline.ReadSurvey(snapshot, st.Descriptor.Span, st.Clock.Millis())
	if fault.KindOf(err) == fault.Corrupt {
		s.opts.Fatal(err)
	}
	return found, err
}

func stateOf(snapshot storage.Reader, r base.RangeID) (*command.State, error) {
	record, ok, err := snapshot.Get(keys.RangeState(r))
	if err != nil {
		return nil, err
	}
	if !ok {
		return nil, scheduler.NotHosted(r)
	}
	return command.DecodeState(record)
}

func readEvents(
	snapshot storage.Reader, sizes timeline.Sizes, r base.RangeID, ask *wire.EventRead,
) (*wire.EventReadReply, error) {
	st, err := stateOf(snapshot, r)
	if err != nil {
		return nil, err
	}
	if ask.From >= ask.To || !st.Descriptor.Span.Contains(ask.Span()) {
		return nil, fault.New(fault.WrongRange, "range %d does not own all the partitions asked for", r).OnRange(r)
	}
	if st.Locks > 0 { // a transaction may be committed whose effects are not here yet
		if err := timeline.Intended(snapshot, []base.Span{ask.Span()}, cmp.Or(ask.At, base.MaxTimestamp)); err != nil {
			return nil, err
		}
	}
	reply, clockMS := new(wire.EventReadReply), st.Clock.Millis()
	switch {
	case ask.Find != nil:
		found, ok, err := timeline.Find(snapshot, base.PartitionID{Topic: ask.Topic, Partition: ask.From},
			clockMS, ask.Find)
		if ok {
			reply.Found = &found
		}
		return reply, err
	case ask.List != nil:
		page, err := timeline.ReadPage(snapshot, ask.Topic, ask.From, ask.To, clockMS, ask.List)
		reply.Page = &page
		return reply, err
	case ask.Count != nil:
		reply.Steps, err = timeline.ReadCount(snapshot, sizes, ask.Topic, ask.From, ask.To, clockMS, ask.Count)
		return reply, err
	case ask.DeadLetters != nil:
		id, l := base.PartitionID{Topic: ask.Topic, Partition: ask.From}, ask.DeadLetters
		page, err := timeline.ReadDeadLetters(snapshot, id, l.Group, l.From, l.Limit)
		reply.DeadLetters = &page
		return reply, err
	case ask.Reset != nil:
		for p := ask.From; p < ask.To; p++ {
			e, ok, err := timeline.ReadReset(snapshot, base.PartitionID{Topic: ask.Topic, Partition: p}, ask.Status,
				clockMS, ask.Reset)
			if err != nil {
				return nil, err
			}
			if ok {
				reply.Resets = append(reply.Resets, e)
			}
		}
		return reply, nil
	case ask.Status != 0:
		for p := ask.From; p < ask.To; p++ {
			s, ok, err := timeline.Status(snapshot, base.PartitionID{Topic: ask.Topic, Partition: p},
				ask.Status, clockMS)
			if err != nil {
				return nil, err
			}
			if ok {
				reply.Status = append(reply.Status, s)
			}
		}
		return reply, nil
	}
	return nil, fault.New(fault.Unimplemented, "this version does not know the question about events").
		WithRemedy("run the same version on every node")
}

// readEvents answers a node without a replica.
func (h handlers) readEvents(_ base.NodeID, c *wire.Call, done rpc.Done) {
	ask := new(wire.EventRead)
	if err := ask.Decode(c.Body); err != nil {
		done(nil, err)
		return
	}
	h.store.Allow(c.Range, h.store.Node(), replica.ReadIndex{
		At: ask.At, Newest: ask.At == 0, Until: h.peers.Deadline(c),
	}, func(_ base.Timestamp, err error) {
		if err != nil {
			done(nil, h.store.redirect(err, c.Range, ask.Span()))
			return
		}
		h.answerRead(c, ask.Scans(), done, func(room func(int) error) ([]byte, error) {
			if err := room(2 * timeline.MaxPageBytes); err != nil { // as it is read, and encoded
				return nil, err
			}
			reply, err := h.store.ReadEvents(c.Range, ask)
			if err != nil {
				return nil, err
			}
			return reply.Append(nil), nil
		})
	})
}
