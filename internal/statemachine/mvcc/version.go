package mvcc

import (
	"encoding/binary"
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// The stored value of a version consists of the following, in order. The commit timestamp is part
// of the key.
//  1. A byte of flags.
//  2. If flagRequest is set, the ID of the request that wrote it. A tombstone ends here.
//  3. ModRevision minus CreateRevision, as a varint, which takes one byte for a new key.
//  4. The version count, as a varint.
//  5. If flagLease is set, the lease, as a varint.
//  6. If flagKept is set, the commit timestamp minus ModRevision, as a varint.
//  7. The user's value, unchanged.
const (
	flagTombstone = 1 << iota
	flagLease
	flagRequest // a 16-byte request ID follows: the client's ID and the request number
	flagKept    // the value is unchanged; the version only records a request ID (see applier.trace)
)

// appendVersion appends the stored value of a key version that is not a tombstone. The parameter
// `at` is the commit timestamp. The parameter `by` is the ID of the writing request, or zero. The
// caller must ensure that kv.CreateRevision <= kv.ModRevision <= at.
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

// appendTombstone appends the stored value of a tombstone.
func appendTombstone(b []byte, by base.RequestID) []byte { return appendWriter(b, flagTombstone, by) }

func appendWriter(b []byte, flags byte, by base.RequestID) []byte {
	if by == (base.RequestID{}) {
		return append(b, flags)
	}
	return codec.AppendRequest(append(b, flags|flagRequest), by)
}

// writerOf returns the ID of the request that wrote a stored version. It returns the zero ID if the
// version does not record one.
func writerOf(b []byte) (by base.RequestID) {
	r := codec.NewReader(b)
	if r.Byte()&flagRequest != 0 {
		by = r.Request()
	}
	return by
}

// decodeVersion decodes the stored value of a key version whose commit timestamp is ts. It sets all
// fields of kv except Key. kv.Value shares memory with b. The result `live` is false for a
// tombstone.
func decodeVersion(b []byte, ts base.Timestamp, kv *KeyValue) (live bool, err error) {
	r := codec.NewReader(b)
	flags := r.Byte()
	if flags&flagRequest != 0 && r.Request() == (base.RequestID{}) {
		r.Fail("the request ID is flagged as present but is zero")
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

// CheckVersion returns an error if `value` is not a valid stored version of a key. The argument
// `at` is the version's commit timestamp.
func CheckVersion(value []byte, at base.Timestamp) error {
	_, err := decodeVersion(value, at, new(KeyValue))
	return err
}

// HasLease reports whether a stored version is attached to a key lease.
func HasLease(value []byte) bool { return len(value) > 0 && value[0]&flagLease != 0 }

// Tombstone returns the stored value of a version that deletes its key.
func Tombstone() []byte { return appendTombstone(nil, base.RequestID{}) }

func corruptVersion(b []byte) error {
	if len(b) > 32 {
		b = b[:32]
	}
	return fault.New(fault.Corrupt, "cannot decode the value of an MVCC version: %x", b)
}
