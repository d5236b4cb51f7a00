package statestore

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// CountLive reads all keys of a range and returns the command that makes its number of live bytes
// known. It may take seconds. It fails with Unavailable once more returns false.
func (s *Store) CountLive(r base.RangeID, more func() bool) (h command.Header, c *command.CountLive, err error) {
	snap := s.e.NewSnapshot() // the keys and the state record of one moment
	defer snap.Close()
	st, err := StateIn(snap, r)
	if err != nil {
		return h, nil, err
	}
	live, err := mvcc.LiveBytes(snap, st.Descriptor.Span, more)
	if err == nil && !more() {
		err = fault.New(fault.Unavailable, "the count was given up").OnRange(r)
	}
	return command.Header{
		Kind: command.KindCountLive, SpanEpoch: st.Descriptor.SpanEpoch,
	}, &command.CountLive{Missing: live - st.Live}, err
}
