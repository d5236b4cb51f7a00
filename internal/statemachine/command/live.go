package command

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/plant"
)

// CountLive corrects State.Live, which is unknown for a new range and after a split. Nobody can
// count at one place in the log without holding up the range. But State.Live changes with the true
// number all the time, so what it is short of stays the same. The orderer finds that out from the
// keys and the state record of any one moment.
type CountLive struct {
	Missing int64 // what State.Live is short of
}

func encodeCountLive(c *CountLive) parts {
	return parts{body: binary.AppendVarint(nil, c.Missing)}
}

func decodeCountLive(d bodyDecoder) (*CountLive, error) {
	c := &CountLive{Missing: d.Varint()}
	return c, d.finish()
}

// applyCountLive counts only once for a span. The fence has checked that the span is still that of
// the count.
func applyCountLive(a application, c *CountLive) (Result, error) {
	if epoch := a.state.Descriptor.SpanEpoch; a.state.LiveEpoch != epoch {
		a.state.Live, a.state.LiveEpoch = a.state.Live+c.Missing, epoch
	}
	return Result{}, nil
}

// LiveBytes returns the bytes of the range's keys and of their newest values. counted is false if
// they are unknown.
func (st *State) LiveBytes() (n int64, counted bool) {
	return st.Live, st.LiveEpoch == st.Descriptor.SpanEpoch
}

// OldBytes returns the bytes of the versions in this replica's store that newer ones have replaced.
// counted is false if they are unknown.
func (st *State) OldBytes() (n int64, counted bool) {
	return st.Old, st.OldEpoch == st.Descriptor.SpanEpoch
}

// Collectable returns the time up to which a replica with this horizon and clock may collect old
// versions (K8). It is the replica's own clock that counts: one that lags may yet apply the second
// try of a request, and must find the first.
func Collectable(gcThreshold, clock base.Timestamp) base.Timestamp {
	kept := base.TimestampAt(HistoryKept.Milliseconds())
	if plant.On(plant.TraceCollected) {
		kept = 0
	}
	return min(gcThreshold, clock-min(clock, kept))
}
