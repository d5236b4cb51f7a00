package timeline

import (
	"encoding/binary"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// appendGroup appends the record of a consumer group. It omits the group ID, which is part of the
// key. For a deleted group, it appends a tombstone: a record that ends after a Start field of 0.
func appendGroup(b []byte, g *Group) []byte {
	flags := codec.Flag(indexedFlag, g.Indexed) | codec.Flag(keptFlag, g.KeptBytes > 0) |
		codec.Flag(recordsFlag, g.RecordBytes > 0) | codec.Flag(blockedFlag, g.BlockedKeys > 0) |
		codec.Flag(attemptsFlag, g.AttemptBytes > 0)
	b = append(b, groupFormat, byte(g.Start)|flags)
	if g.Deleted() {
		return b
	}
	b = codec.AppendPosition(binary.AppendUvarint(b, g.Generation), g.Cursor)
	b = codec.AppendNumbers(b, uint64(g.Acked), uint64(g.Retrying), g.Dead, g.NextDead, g.DeadBytes, g.Dropped)
	if g.KeptBytes > 0 {
		b = binary.AppendUvarint(b, g.KeptBytes)
	}
	if g.RecordBytes > 0 {
		b = binary.AppendUvarint(b, g.RecordBytes)
	}
	if g.BlockedKeys > 0 {
		b = binary.AppendUvarint(b, g.BlockedKeys)
	}
	if g.AttemptBytes > 0 {
		b = binary.AppendUvarint(b, g.AttemptBytes)
	}
	return AppendPolicy(b, &g.Policy)
}

// These flags share the byte of the start rule.
const (
	indexedFlag  = 0x80 // stores Group.Indexed
	keptFlag     = 0x40 // the record has Group.KeptBytes
	recordsFlag  = 0x20 // the record has Group.RecordBytes
	blockedFlag  = 0x10 // the record has Group.BlockedKeys
	attemptsFlag = 0x08 // the record has Group.AttemptBytes

	sizeFlags = keptFlag | recordsFlag | blockedFlag | attemptsFlag
)

func decodeGroup(p base.PartitionID, id base.GroupID, value []byte) (Group, error) {
	r := codec.NewReader(value)
	r.Format(groupFormat, "a group's record")
	start := r.Byte()
	g := Group{Group: id, Start: StartRule(start &^ (indexedFlag | sizeFlags)), Indexed: start&indexedFlag != 0}
	if !g.Deleted() {
		g.Generation = r.Uvarint()
		g.Cursor = readPosition(&r)
		g.Acked = r.Uint32()
		g.Retrying = r.Uint32()
		g.Dead = r.Uvarint()
		g.NextDead = r.Uvarint()
		g.DeadBytes = r.Uvarint()
		g.Dropped = r.Uvarint()
		g.KeptBytes = readOptionalSize(&r, start&keptFlag != 0)
		g.RecordBytes = readOptionalSize(&r, start&recordsFlag != 0)
		g.BlockedKeys = readOptionalSize(&r, start&blockedFlag != 0)
		g.AttemptBytes = readOptionalSize(&r, start&attemptsFlag != 0)
		g.Policy = ReadPolicy(&r)
	} else if start&sizeFlags != 0 {
		r.Fail("a deleted group must not have sizes")
	}
	if err := r.End("a group's record"); err != nil {
		return Group{}, corruptRecord(err, "cannot decode group %d in partition %v", id, p)
	}
	return g, nil
}

// AppendStart appends a group's start position. Stored records and network messages both use this
// encoding.
func AppendStart(b []byte, s *Start) []byte {
	return codec.AppendPosition(append(b, byte(s.Rule)), s.Behind)
}

// ReadStart decodes a group's start position.
func ReadStart(r *codec.Reader) Start { return Start{Rule: StartRule(r.Byte()), Behind: r.Position()} }

// These are the flags of an encoded policy. Before feature level 5, this byte was a boolean.
const (
	policyPaused = 1 << iota
	policyRetryLimitSet
	policyLimitsFlow // the three flow limits follow the other fields
	policyHoldsIDs
)

// AppendPolicy appends a policy. Stored records and network messages both use this encoding.
func AppendPolicy(b []byte, p *Policy) []byte {
	b = binary.AppendVarint(append(binary.AppendUvarint(b, p.Version), byte(p.Mode)), p.AckDeadlineMS)
	b = codec.AppendNumbers(b, uint64(p.MaxAttempts), uint64(p.MaxDeliveries))
	b = binary.AppendVarint(binary.AppendVarint(b, p.BackoffMS), p.BackoffMaxMS)
	b = append(codec.AppendNumbers(b, uint64(p.Window), uint64(p.RetryLimit)), codec.Flag(policyPaused, p.Paused)|
		codec.Flag(policyRetryLimitSet, p.RetryLimitSet)|codec.Flag(policyLimitsFlow, p.LimitsFlow())|
		codec.Flag(policyHoldsIDs, p.HoldsIDs))
	b = binary.AppendVarint(b, p.DeadRetentionMS)
	if !p.LimitsFlow() {
		return b
	}
	return codec.AppendNumbers(b, uint64(p.KeyInFlight), uint64(p.MaxInFlight), math.Float64bits(p.RateEvents))
}

// ReadPolicy decodes a policy that AppendPolicy has encoded.
func ReadPolicy(r *codec.Reader) Policy {
	p := Policy{
		Version:       r.Uvarint(),
		Mode:          Mode(r.Byte()),
		AckDeadlineMS: r.Varint(),
		MaxAttempts:   r.Uint32(),
		MaxDeliveries: r.Uint32(),
		BackoffMS:     r.Varint(),
		BackoffMaxMS:  r.Varint(),
		Window:        r.Uint32(),
		RetryLimit:    r.Uint32(),
	}
	flags := r.Byte()
	if flags > policyPaused|policyRetryLimitSet|policyLimitsFlow|policyHoldsIDs {
		r.Fail("a group's policy has the unknown flags %#x", flags)
	}
	p.Paused = flags&policyPaused != 0
	p.HoldsIDs = flags&policyHoldsIDs != 0
	p.RetryLimitSet = flags&policyRetryLimitSet != 0
	p.DeadRetentionMS = r.Varint()
	if flags&policyLimitsFlow != 0 {
		p.KeyInFlight = r.Uint32()
		p.MaxInFlight = r.Uint32()
		p.RateEvents = math.Float64frombits(r.Uvarint())
		if !p.LimitsFlow() || math.IsNaN(p.RateEvents) {
			r.Fail("a group's policy has invalid flow limits")
		}
	}
	return p
}
