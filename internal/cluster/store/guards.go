package store

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// OpenEvent is an event that is due and waits for the decision about its guard.
type OpenEvent struct {
	Partition base.PartitionID
	Position  base.Position
	OnlyIf    []byte // see mvcc.Guard
}

// OpenEvents calls fn with the events of a range that wait for such a decision, until fn returns
// false. It finds none if another node orders the range. The range's clock may be ahead of the
// oracle, and then events wait for that: so all timestamps below their due time are taken, and
// whatever was written before they were due counts.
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
		err := timeline.OpenEvents(snapshot, id, dueMS, func(e *timeline.Event) bool {
			more = fn(OpenEvent{Partition: id, Position: e.Position, OnlyIf: e.OnlyIf})
			return more
		})
		if err != nil {
			return err
		}
	}
	return nil
}
