package statestore

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// CountLive measures the size of a range's live data by scanning all its keys. It returns a command
// that stores this size in the range's state. The scan can take seconds. If the callback `more`
// returns false, CountLive stops and fails with Unavailable.
func (s *Store) CountLive(r base.RangeID, more func() bool) (h command.Header, c *command.CountLive, err error) {
	snap := s.e.NewSnapshot() // read the keys and the range's state record from one snapshot
	defer snap.Close()
	st, err := StateIn(snap, r)
	if err != nil {
		return h, nil, err
	}
	live, err := mvcc.LiveBytes(snap, st.Descriptor.Span, more)
	if err == nil && !more() {
		err = fault.New(fault.Unavailable, "counting the range's live bytes was cancelled before it finished").
			OnRange(r)
	}
	return command.Header{
		Kind: command.KindCountLive, SpanEpoch: st.Descriptor.SpanEpoch,
	}, &command.CountLive{Missing: live - st.Live}, err
}
