package command

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
)

// CountLive is the command that corrects State.Live, the size of a range's live data. State.Live is
// inexact in a new range and after a split.
//
// Measuring the data while applying a command would stall the range. The leader therefore measures
// it in the background, in a storage snapshot. The command carries only the correction: the
// measured size minus the snapshot's State.Live. That correction stays valid, because every later
// write changes State.Live and the true size by the same amount.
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
// size has already been corrected since the range's key span last changed.
//
// The command's correction always refers to the current span. If the span had changed since the
// measurement, the function `fence` would already have rejected the command.
func applyCountLive(a application, c *CountLive) (Result, error) {
	if epoch := a.state.Descriptor.SpanEpoch; a.state.LiveEpoch != epoch {
		a.state.Live, a.state.LiveEpoch = a.state.Live+c.Missing, epoch
	}
	return Result{}, nil
}

// LiveBytes returns the total size of the range's keys and their newest values. The second result
// is false if that size is not known exactly.
func (st *State) LiveBytes() (n int64, counted bool) {
	return st.Live, st.LiveEpoch == st.Descriptor.SpanEpoch
}

// OldBytes returns the total size of the superseded versions and tombstones in this replica's
// store. The second result is false if that size is not known exactly.
func (st *State) OldBytes() (n int64, counted bool) {
	return st.Old, st.OldEpoch == st.Descriptor.SpanEpoch
}

// Collectable returns the timestamp up to which a replica can garbage-collect old versions (K8).
//
// For `clock`, pass the range's replicated time as of the last entry that this replica has applied.
// A later time would be unsafe on a lagging replica. Such a replica might still have to apply a
// retried request. To detect the retry, it needs the version that the first attempt wrote.
//
// The result is below the GC threshold, because a watch may start at the threshold. It then needs
// the tombstones of that revision, and the versions that the revision replaced.
func Collectable(gcThreshold, clock base.Timestamp) base.Timestamp {
	kept := base.TimestampAt(HistoryKept.Milliseconds())
	return min(max(gcThreshold, 1)-1, clock-min(clock, kept))
}
