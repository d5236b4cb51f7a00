package command

import (
	"bytes"
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// SetGCThreshold fences reads of Span below Horizon (K8), if they are not fenced off already; Span
// is the range's own.
type SetGCThreshold struct {
	Span        base.Span
	GCThreshold base.Timestamp
}

func encodeSetGCThreshold(h *SetGCThreshold) parts {
	return parts{writes: []base.Span{h.Span}, body: binary.AppendUvarint(nil, uint64(h.GCThreshold))}
}

func decodeSetGCThreshold(d bodyDecoder) (*SetGCThreshold, error) {
	h := &SetGCThreshold{Span: d.next(&d.writes), GCThreshold: base.Timestamp(d.Uvarint())}
	return h, d.finish()
}

func applySetGCThreshold(a application, h *SetGCThreshold) (Result, error) {
	st, own := a.state, a.state.Descriptor.Span
	if !bytes.Equal(h.Span.Start, own.Start) || !bytes.Equal(h.Span.End, own.End) {
		return Result{}, fault.New(fault.WrongRange, "a horizon is for another span than the range's")
	}
	if h.GCThreshold > st.Clock {
		return Result{}, fault.New(fault.FutureRevision, "horizon %d is above the range's clock, %d",
			uint64(h.GCThreshold), uint64(st.Clock))
	}
	st.GCThreshold = max(st.GCThreshold, h.GCThreshold)
	return Result{}, nil
}

// SetBound raises the oracle's persisted bound (T3).
type SetBound struct {
	Bound base.Timestamp
}

func encodeSetBound(b *SetBound) parts {
	return parts{body: binary.AppendUvarint(nil, uint64(b.Bound))}
}

func decodeSetBound(d bodyDecoder) (*SetBound, error) {
	b := &SetBound{Bound: base.Timestamp(d.Uvarint())}
	return b, d.finish()
}

func applySetBound(a application, b *SetBound) (Result, error) {
	a.state.Bound = max(a.state.Bound, b.Bound)
	return Result{}, nil
}

// RaiseFeature raises the range's feature level.
type RaiseFeature struct {
	Level uint32
}

func encodeRaiseFeature(r *RaiseFeature) parts {
	return parts{body: binary.AppendUvarint(nil, uint64(r.Level))}
}

func decodeRaiseFeature(d bodyDecoder) (*RaiseFeature, error) {
	r := &RaiseFeature{Level: d.Uint32()}
	if err := d.finish(); err != nil {
		return nil, err
	}
	return r, Supports(r.Level, "the range")
}

func applyRaiseFeature(a application, r *RaiseFeature) (res Result, err error) {
	if a.legacyEvents() && r.Level >= timeline.Level {
		err = timeline.IndexDeadLetters(a.view, a.state.Descriptor.Span)
	}
	a.state.FeatureLevel = max(a.state.FeatureLevel, r.Level)
	return res, err
}

// legacyEvents says whether commands about events do what they did before timeline.Level.
func (a application) legacyEvents() bool { return a.state.FeatureLevel < timeline.Level }
