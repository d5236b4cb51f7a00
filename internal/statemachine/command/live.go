package command

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
)

// CountLive is the command that corrects State.Live, the size of a range's live data. State.Live is
// inexact in a new range and after a split.
//
// Counting the keys while applying a command would stall the range, so the leader counts them in
// the background, in a snapshot. The command carries the difference between that count and the
// snapshot's State.Live. The difference stays valid, because every later write changes State.Live
// and the true size by the same amount.
type CountLive struct {
	Missing int64 // the true size minus State.Live, in bytes
}

func encodeCountLive(c *CountLive) parts {
	return parts{body: binary.AppendVarint(nil, c.Missing)}
}

func decodeCountLive(d bodyDecoder) (*CountLive, error) {
	c := &CountLive{Missing: d.Varint()}
	return c, d.finish()
}

// applyCountLive corrects State.Live, the size of the range's live data. It does nothing if the
// size has already been corrected for the range's current key span. The span cannot have changed
// since the keys were counted, because the function `fence` would have rejected the command.
func applyCountLive(a application, c *CountLive) (Result, error) {
	if epoch := a.state.Descriptor.SpanEpoch; a.state.LiveEpoch != epoch {
		a.state.Live, a.state.LiveEpoch = a.state.Live+c.Missing, epoch
	}
	return Result{}, nil
}

// LiveBytes returns the total size of the range's keys and their newest values. counted is false if
// that size is not known exactly.
func (st *State) LiveBytes() (n int64, counted bool) {
	return st.Live, st.LiveEpoch == st.Descriptor.SpanEpoch
}

// OldBytes returns the total size of the superseded versions and tombstones in this replica's
// store. counted is false if that size is not known exactly.
func (st *State) OldBytes() (n int64, counted bool) {
	return st.Old, st.OldEpoch == st.Descriptor.SpanEpoch
}

// Collectable returns the timestamp up to which a replica may garbage collect old versions (K8).
//
// The argument clock must be the range's replicated time as of the last entry that this replica has
// applied. A more recent time would be unsafe on a lagging replica. That replica may still have to
// apply a retried request, and must then find the version that the first attempt wrote.
func Collectable(gcThreshold, clock base.Timestamp) base.Timestamp {
	kept := base.TimestampAt(HistoryKept.Milliseconds())
	return min(gcThreshold, clock-min(clock, kept))
}
