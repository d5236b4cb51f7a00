package command

import (
	"bytes"
	"encoding/binary"
	"fmt"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// A state record starts with a format version, which is followed by a sequence of fields. Each
// field is encoded as tag, length and value. Fields with a zero value are omitted. The tags are
// stored on disk and must never be renumbered.
const (
	stateFormat = 1

	tagDescriptor    = 1
	tagReplica       = 2
	tagAppliedIndex  = 3
	tagAppliedTerm   = 4
	tagLastTimestamp = 5
	tagClock         = 6
	tagGCThreshold   = 7
	tagBound         = 8
	tagFeatureLevel  = 9
	tagPolicy        = 10
	tagLive          = 11
	tagLiveEpoch     = 12
	tagNext          = 13
	tagOld           = 14
	tagOldEpoch      = 15
	tagLocks         = 16
	tagClosing       = 17
	tagLoading       = 18
	tagGaps          = 19
	tagFrozenFor     = 20
	tagMergedAt      = 21
	tagSpanLocks     = 22
	tagLead          = 23
	lastTag          = tagLead
)

// EncodeState encodes the state of a range and appends it to b.
func EncodeState(b []byte, st *State) []byte {
	b = append(b, stateFormat, tagDescriptor)
	b = appendSized(b, func(b []byte) []byte { return codec.AppendRange(b, &st.Descriptor) })
	b = appendField(b, tagReplica, uint64(st.Replica))
	b = appendField(b, tagAppliedIndex, st.Applied.Index)
	b = appendField(b, tagAppliedTerm, st.Applied.Term)
	b = appendField(b, tagLastTimestamp, uint64(st.LastTimestamp))
	b = appendField(b, tagClock, uint64(st.Clock))
	b = appendField(b, tagGCThreshold, uint64(st.GCThreshold))
	b = appendField(b, tagBound, uint64(st.Bound))
	b = appendField(b, tagFeatureLevel, uint64(st.FeatureLevel))
	if st.Policy != (base.TopicPolicy{}) {
		b = appendSized(append(b, tagPolicy), func(b []byte) []byte { return codec.AppendTopicPolicy(b, &st.Policy) })
	}
	b = appendField(b, tagLive, uint64(st.Live))
	b = appendField(b, tagLiveEpoch, st.LiveEpoch)
	b = appendField(b, tagNext, uint64(st.Next))
	b = appendField(b, tagOld, uint64(st.Old))
	b = appendField(b, tagOldEpoch, st.OldEpoch)
	b = appendField(b, tagLocks, st.Locks)
	b = appendField(b, tagClosing, uint64(codec.Flag(1, st.Closing)))
	if st.Loading != (Restore{}) {
		b = appendSized(append(b, tagLoading), func(b []byte) []byte { return appendRestore(b, st.Loading) })
	}
	if st.Gaps != nil {
		b = appendSized(append(b, tagGaps), func(b []byte) []byte { return codec.AppendList(b, *st.Gaps, AppendGap) })
	}
	b = appendField(b, tagFrozenFor, st.FrozenFor)
	b = appendField(b, tagMergedAt, st.MergedAt)
	if !st.SpanLocks.Empty() {
		b = appendSized(append(b, tagSpanLocks), st.SpanLocks.Append)
	}
	if st.Lead != (base.Lead{}) {
		b = appendSized(append(b, tagLead), func(b []byte) []byte { return appendLead(b, st.Lead) })
	}
	return append(b, st.Unknown...)
}

func appendField(b []byte, tag byte, n uint64) []byte {
	if n == 0 {
		return b
	}
	var v [binary.MaxVarintLen64]byte
	l := binary.PutUvarint(v[:], n)
	return append(append(b, tag, byte(l)), v[:l]...)
}

// DecodeState decodes a state record. The result does not alias b. Fields that this binary does not
// know are preserved in Unknown. Errors are of kind Corrupt, or Unimplemented for an unknown format
// version or feature level.
func DecodeState(b []byte) (*State, error) {
	d := codec.NewReader(bytes.Clone(b))
	d.Format(stateFormat, "a state record")
	st := &State{}
	seen := 0
	for d.Len() > 0 {
		tag, value := d.Uvarint(), d.Bytes()
		switch {
		case d.Failed():
		case tag > lastTag:
			st.Unknown = codec.AppendBytes(binary.AppendUvarint(st.Unknown, tag), value)
		case tag == 0 || seen&(1<<tag) != 0:
			d.Fail("field tag %d is zero or occurs twice", tag)
		default:
			seen |= 1 << tag
			if err := st.setField(tag, value); err != nil {
				return nil, err
			}
		}
	}
	if seen&(1<<tagDescriptor) == 0 {
		d.Fail("the range descriptor is missing")
	}
	if err := d.End("a state record"); err != nil {
		return nil, err
	}
	if err := Supports(st.FeatureLevel, fmt.Sprintf("range %d", st.Descriptor.Range)); err != nil {
		return nil, err
	}
	return st, nil
}

func (st *State) setField(tag uint64, value []byte) error {
	d := codec.NewReader(value)
	switch tag {
	case tagDescriptor:
		d.Range(&st.Descriptor)
	case tagReplica:
		st.Replica = base.ReplicaID(d.Uvarint())
	case tagAppliedIndex:
		st.Applied.Index = d.Uvarint()
	case tagAppliedTerm:
		st.Applied.Term = d.Uvarint()
	case tagLastTimestamp:
		st.LastTimestamp = base.Timestamp(d.Uvarint())
	case tagClock:
		st.Clock = base.Timestamp(d.Uvarint())
	case tagGCThreshold:
		st.GCThreshold = base.Timestamp(d.Uvarint())
	case tagBound:
		st.Bound = base.Timestamp(d.Uvarint())
	case tagFeatureLevel:
		st.FeatureLevel = d.Uint32()
	case tagPolicy:
		d.TopicPolicy(&st.Policy)
	case tagLive:
		st.Live = int64(d.Uvarint())
	case tagLiveEpoch:
		st.LiveEpoch = d.Uvarint()
	case tagNext:
		st.Next = base.Protocol(d.Byte())
	case tagOld:
		st.Old = int64(d.Uvarint())
	case tagOldEpoch:
		st.OldEpoch = d.Uvarint()
	case tagLocks:
		st.Locks = d.Uvarint()
	case tagClosing:
		st.Closing = d.Bool()
	case tagLoading:
		st.Loading = readRestore(&d)
	case tagFrozenFor:
		st.FrozenFor = d.Uvarint()
	case tagMergedAt:
		st.MergedAt = d.Uvarint()
	case tagSpanLocks:
		st.SpanLocks = mvcc.ReadSpanLocks(&d)
	case tagLead:
		st.Lead = readLead(&d)
	case tagGaps:
		if gaps := Gaps(codec.List(&d, 2, ReadGap)); len(gaps) > 0 {
			st.Gaps = &gaps
		} else {
			d.Fail("the list of history gaps left by restores is present but empty")
		}
	}
	return d.End("a field of a state record")
}

// appendSized appends the output of f, prefixed with its length.
func appendSized(b []byte, f func([]byte) []byte) []byte {
	start := len(b)
	b = f(b)
	n := len(b) - start
	var size [binary.MaxVarintLen64]byte
	l := binary.PutUvarint(size[:], uint64(n))
	b = append(b, size[:l]...)
	copy(b[start+l:], b[start:start+n])
	copy(b[start:], size[:l])
	return b
}
