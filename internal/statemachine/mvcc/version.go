package mvcc

import (
	"encoding/binary"
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// A version's value on disk is a flags byte, then, if flagged, the request that wrote it; a
// tombstone ends there. Else follow, as varints, the time since creation (so that a new key costs
// one byte), the version count, the lease if flagged, how long ago the version before was written
// if flagged, and then the user's value as it is. The commit timestamp stands in the key.
const (
	flagTombstone = 1 << iota
	flagLease
	flagRequest // 16 bytes: client and number
	flagKept    // a request left its trace here and kept the version before (see applier.trace)
)

// appendVersion appends the value on disk of a live version that request by, if any, commits at a
// timestamp. kv.CreateRevision is at or below kv.ModRevision, which is at or below the timestamp.
func appendVersion(b []byte, kv *KeyValue, at base.Timestamp, by base.RequestID) []byte {
	b = slices.Grow(b, 1+16+4*binary.MaxVarintLen64+len(kv.Value))
	kept := at - kv.ModRevision
	b = appendWriter(b, codec.Flag(flagLease, kv.Lease != 0)|codec.Flag(flagKept, kept != 0), by)
	b = binary.AppendUvarint(b, uint64(kv.ModRevision-kv.CreateRevision))
	b = binary.AppendUvarint(b, uint64(kv.Version))
	if kv.Lease != 0 {
		b = binary.AppendVarint(b, kv.Lease)
	}
	if kept != 0 {
		b = binary.AppendUvarint(b, uint64(kept))
	}
	return append(b, kv.Value...)
}

// appendTombstone appends the value on disk of a tombstone.
func appendTombstone(b []byte, by base.RequestID) []byte { return appendWriter(b, flagTombstone, by) }

func appendWriter(b []byte, flags byte, by base.RequestID) []byte {
	if by == (base.RequestID{}) {
		return append(b, flags)
	}
	return codec.AppendRequest(append(b, flags|flagRequest), by)
}

// writerOf returns the request that wrote a version, given its value on disk; zero if none did.
func writerOf(b []byte) (by base.RequestID) {
	r := codec.NewReader(b)
	if r.Byte()&flagRequest != 0 {
		by = r.Request()
	}
	return by
}

// decodeVersion reads a version's value on disk, committed at ts, into all of kv but
// its key; kv.Value aliases b. live is false for a tombstone.
func decodeVersion(b []byte, ts base.Timestamp, kv *KeyValue) (live bool, err error) {
	r := codec.NewReader(b)
	flags := r.Byte()
	if flags&flagRequest != 0 && r.Request() == (base.RequestID{}) {
		r.Fail("it names no request")
	}
	if flags&^flagRequest == flagTombstone && r.Len() == 0 && !r.Failed() {
		return false, nil
	}
	age, count := r.Uvarint(), r.Uvarint()
	var lease int64
	if flags&flagLease != 0 {
		lease = r.Varint()
	}
	var kept uint64
	if flags&flagKept != 0 {
		kept = r.Uvarint()
	}
	if r.Failed() || flags&^(flagLease|flagRequest|flagKept) != 0 || flags&flagLease != 0 && lease == 0 ||
		flags&flagKept != 0 && kept == 0 || kept > uint64(ts) || age > uint64(ts)-kept || count == 0 ||
		count > math.MaxInt64 {
		return false, corruptVersion(b)
	}
	kv.Value, kv.ModRevision = r.Take(uint64(r.Len())), ts-base.Timestamp(kept)
	kv.CreateRevision, kv.Version, kv.Lease = kv.ModRevision-base.Timestamp(age), int64(count), lease
	return true, nil
}

// CheckVersion returns an error if a value on disk is none of a version that was committed at a
// timestamp.
func CheckVersion(value []byte, at base.Timestamp) error {
	_, err := decodeVersion(value, at, new(KeyValue))
	return err
}

func corruptVersion(b []byte) error {
	if len(b) > 32 {
		b = b[:32]
	}
	return fault.New(fault.Corrupt, "a version's value does not parse: %x", b)
}
