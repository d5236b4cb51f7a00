package command

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
)

// CountLive is the command that corrects State.Live, which is inexact in a new range and after a
// split. Counting the keys while applying a command would stall the range. However, every write
// changes State.Live and the true size by the same amount, so their difference is constant. The
// leader computes that difference in the background, from the keys and the state record in any one
// snapshot.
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

// applyCountLive applies the correction at most once per span epoch. fence has already checked that
// the span has not changed since the count.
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

// Collectable returns the timestamp up to which a replica with this GC threshold and range clock
// may garbage collect old versions (K8). clock must be the replica's own applied clock: a lagging
// replica may still have to apply the retry of a request, and must then find the version of the
// first attempt.
func Collectable(gcThreshold, clock base.Timestamp) base.Timestamp {
	kept := base.TimestampAt(HistoryKept.Milliseconds())
	return min(gcThreshold, clock-min(clock, kept))
}
