package store

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// OpenEvent is a due event whose guard has not been evaluated yet.
type OpenEvent struct {
	Partition base.PartitionID
	Position  base.Position
	OnlyIf    []byte // the encoded guard; see mvcc.Guard
}

// OpenEvents calls fn for each due event of a range whose guard has not been evaluated, until fn
// returns false. If this node does not lead the range, OpenEvents does nothing.
//
// The range clock may run ahead of the oracle, so an event is included only once the oracle has
// also reached the event's due time. From then on, the oracle issues no timestamp below the due
// time. The guard therefore sees everything that was written before the event fell due.
func (s *Store) OpenEvents(r base.RangeID, fn func(OpenEvent) bool) error {
	if v := s.Replica(r); v == nil || !v.Serving {
		return nil
	}
	snapshot := s.opts.Engine.NewSnapshot()
	defer snapshot.Close()
	st, err := stateOf(snapshot, r)
	if err != nil || st.Descriptor.Topic == 0 {
		return err
	}
	from, err := keys.DecodePartition(st.Descriptor.Span.Start)
	if err != nil {
		return err
	}
	dueMS, more := min(st.Clock.Millis(), s.Timestamps().OracleTime()), true
	for id := from; more && st.Descriptor.Span.ContainsKey(keys.Partition(id)); id.Partition++ {
		err := timeline.UndecidedEvents(snapshot, id, dueMS, func(e *timeline.Event) bool {
			more = fn(OpenEvent{Partition: id, Position: e.Position, OnlyIf: e.OnlyIf})
			return more
		})
		if err != nil {
			return err
		}
	}
	return nil
}
