package mvcc

import (
	"encoding/binary"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// Log commands and messages between nodes use the same encoding for read options and results.

// Read options are encoded as one byte that holds these flags, followed by the value of each option
// that is set. Most reads set few options, so this saves space. The flags are stored on disk and
// must never be renumbered.
const (
	optionCountOnly = 1 << iota
	optionKeysOnly
	optionAt
	optionLimit
	optionSort
	optionFilter
	optionScan
	optionReverse
)

func (o *RangeOptions) flags() byte {
	return codec.Flag(optionCountOnly, o.CountOnly) | codec.Flag(optionKeysOnly, o.KeysOnly) |
		codec.Flag(optionAt, o.At != 0) | codec.Flag(optionLimit, o.Limit != 0) |
		codec.Flag(optionSort, o.Sort != 0 || o.Order != 0) |
		codec.Flag(optionFilter, o.MinMod|o.MaxMod|o.MinCreate|o.MaxCreate != 0) |
		codec.Flag(optionScan, o.Bytes != 0) | codec.Flag(optionReverse, o.Reverse)
}

// AppendRangeOptions appends the options of a read.
func AppendRangeOptions(b []byte, o *RangeOptions) []byte {
	flags := o.flags()
	b = append(b, flags)
	if flags&optionAt != 0 {
		b = binary.AppendUvarint(b, uint64(o.At))
	}
	if flags&optionLimit != 0 {
		b = binary.AppendVarint(b, o.Limit)
	}
	if flags&optionSort != 0 {
		b = append(b, byte(o.Sort), byte(o.Order))
	}
	if flags&optionFilter != 0 {
		b = codec.AppendNumbers(b, uint64(o.MinMod), uint64(o.MaxMod), uint64(o.MinCreate), uint64(o.MaxCreate))
	}
	if flags&optionScan != 0 {
		b = binary.AppendVarint(b, o.Bytes)
	}
	return b
}

// ReadRangeOptions decodes the options of a read into o, which must be zero.
func ReadRangeOptions(r *codec.Reader, o *RangeOptions) {
	flags := r.Byte()
	o.CountOnly = flags&optionCountOnly != 0
	o.KeysOnly = flags&optionKeysOnly != 0
	if flags&optionAt != 0 {
		o.At = base.Timestamp(r.Uvarint())
	}
	if flags&optionLimit != 0 {
		o.Limit = r.Varint()
	}
	if flags&optionSort != 0 {
		o.Sort, o.Order = SortTarget(r.Byte()), SortOrder(r.Byte())
	}
	if flags&optionFilter != 0 {
		for _, t := range [...]*base.Timestamp{&o.MinMod, &o.MaxMod, &o.MinCreate, &o.MaxCreate} {
			*t = base.Timestamp(r.Uvarint())
		}
	}
	if flags&optionScan != 0 {
		o.Bytes = r.Varint()
	}
	o.Reverse = flags&optionReverse != 0
	if o.flags() != flags {
		r.Fail("the decoded read options correspond to the flags %#x, but the encoded flags are %#x", o.flags(), flags)
	}
}

// MinRangeResult is the minimum size of an encoded RangeResult, in bytes.
const MinRangeResult = 3

// AppendRangeResult appends the result of a read.
func AppendRangeResult(b []byte, res *RangeResult) []byte {
	b = codec.AppendBool(binary.AppendVarint(b, res.Count), res.More)
	return AppendKeyValues(b, res.KVs)
}

// ReadRangeResult decodes a RangeResult into res.
func ReadRangeResult(r *codec.Reader, res *RangeResult) {
	res.Count, res.More, res.KVs = r.Varint(), r.Bool(), ReadKeyValues(r)
}

// AppendKeyValues appends the encoding of a list of key versions to b.
func AppendKeyValues(b []byte, kvs []KeyValue) []byte {
	size := 0
	for i := range kvs {
		size += len(kvs[i].Key) + len(kvs[i].Value) + 4*binary.MaxVarintLen64 // an estimate; rarely exceeded
	}
	b = slices.Grow(b, size) // avoids copying a large result repeatedly as it grows
	return codec.AppendList(b, kvs, AppendKeyValue)
}

// AppendKeyValue appends the encoding of one key version to b.
func AppendKeyValue(b []byte, kv *KeyValue) []byte {
	b = codec.AppendBytes(codec.AppendBytes(b, kv.Key), kv.Value)
	b = codec.AppendNumbers(b, uint64(kv.CreateRevision), uint64(kv.ModRevision))
	return binary.AppendVarint(binary.AppendVarint(b, kv.Version), kv.Lease)
}

// ReadKeyValues decodes a list of key versions. It returns nil for an empty list. The keys and
// values share memory with the Reader's input.
func ReadKeyValues(r *codec.Reader) []KeyValue { return codec.List(r, MinKeyValue, ReadKeyValue) }

// MinKeyValue is the minimum size of an encoded KeyValue, in bytes.
const MinKeyValue = 6

// ReadKeyValue decodes one key version into kv.
func ReadKeyValue(r *codec.Reader, kv *KeyValue) {
	kv.Key, kv.Value = r.Bytes(), r.Bytes()
	kv.CreateRevision, kv.ModRevision = base.Timestamp(r.Uvarint()), base.Timestamp(r.Uvarint())
	kv.Version, kv.Lease = r.Varint(), r.Varint()
}
