package command

import (
	"bytes"
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// SetGCThreshold is the command that raises the GC threshold of a range, below which reads are
// rejected (K8). It never lowers the threshold. Span must be exactly the range's span.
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
		return Result{}, fault.New(fault.WrongRange,
			"cannot set the GC threshold of range %d: the range's key span differs from the span in the command",
			st.Descriptor.Range)
	}
	if h.GCThreshold > st.Clock {
		return Result{}, fault.New(fault.FutureRevision,
			"the new GC threshold %d must not be later than the range's current time, %d",
			uint64(h.GCThreshold), uint64(st.Clock))
	}
	st.GCThreshold = max(st.GCThreshold, h.GCThreshold)
	return Result{}, nil
}

// SetBound is the command that raises the timestamp oracle's persisted upper bound. The oracle
// never issues timestamps beyond that bound (T3).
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

// RaiseFeature is the command that raises the range's feature level.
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
	if a.state.FeatureLevel < timeline.Level && r.Level >= timeline.Level {
		err = timeline.IndexDeadLetters(a.view, a.state.Descriptor.Span)
	}
	a.state.FeatureLevel = max(a.state.FeatureLevel, r.Level)
	return res, err
}
