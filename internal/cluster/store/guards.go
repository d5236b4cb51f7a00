package store

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// OpenEvent is a due event whose guard (condition on keys) has not been evaluated yet.
type OpenEvent struct {
	Partition base.PartitionID
	Position  base.Position
	OnlyIf    []byte // the encoded guard (the event's condition on keys); see mvcc.Guard
}

// OpenEvents calls fn for each due event of a range whose guard (condition on keys) has not been
// evaluated. It stops when fn returns false. If this node does not lead the range, OpenEvents does
// nothing.
//
// A guard must see every write made before its event fell due. The range's replicated time may run
// ahead of the timestamp oracle, so OpenEvents omits an event until the oracle has also reached the
// due time. From then on, no new write can get a timestamp below the due time.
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
