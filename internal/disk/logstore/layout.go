package logstore

import (
	"encoding/binary"
	"hash/crc32"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// The keys of the log store are part of the on-disk format and must never change. Numbers are 8
// bytes, big-endian.
//
//	0x01                            node record
//	0x02 range replica              tombstone
//	0x03 range 0x01                 hard state
//	0x03 range 0x02                 truncated mark; absent means (0, 0)
//	0x03 range 0x03                 initial state record
//	0x03 range 0x04                 protocol epoch; absent until the range changes its protocol
//	0x03 range 0x05                 present while the replica is damaged; needs feature level 5
//	0x03 range 0x10 index           entry
//	0x04                            timestamp of the last ForgetTombstones
//
// Every value consists of a CRC32C of the key and the body, followed by the body.
const (
	keyNode      = 0x01
	keyTombstone = 0x02
	keyRange     = 0x03
	keyForgotten = 0x04

	recordHard          = 0x01
	recordTruncated     = 0x02
	recordInitial       = 0x03
	recordProtocolEpoch = 0x04
	recordDamaged       = 0x05
	recordEntry         = 0x10
)

func appendRange(b []byte, r base.RangeID) []byte {
	return binary.BigEndian.AppendUint64(append(b, keyRange), uint64(r))
}

func appendRecord(b []byte, r base.RangeID, kind byte) []byte {
	return append(appendRange(b, r), kind)
}

func appendEntryKey(b []byte, r base.RangeID, index uint64) []byte {
	return binary.BigEndian.AppendUint64(appendRecord(b, r, recordEntry), index)
}

func appendTombstone(b []byte, r base.RangeID, id base.ReplicaID) []byte {
	b = binary.BigEndian.AppendUint64(append(b, keyTombstone), uint64(r))
	return binary.BigEndian.AppendUint64(b, uint64(id))
}

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func checksum(key, body []byte) uint32 {
	return crc32.Update(crc32.Checksum(key, castagnoli), castagnoli, body)
}

// newValue empties the buffer b and reserves its first four bytes for the checksum. After appending
// the body, call setChecksum to fill them in.
func newValue(b []byte) []byte { return append(b[:0], 0, 0, 0, 0) }

func setChecksum(key, value []byte) []byte {
	binary.BigEndian.PutUint32(value, checksum(key, value[4:]))
	return value
}

// verifyChecksum returns a stored value without its checksum, and reports whether the checksum is
// valid. The returned slice shares memory with the argument.
func verifyChecksum(key, value []byte) ([]byte, bool) {
	if len(value) < 4 || binary.BigEndian.Uint32(value) != checksum(key, value[4:]) {
		return nil, false
	}
	return value[4:], true
}

func corrupt(r base.RangeID, format string, args ...any) error {
	args = append([]any{r}, args...)
	return fault.New(fault.Corrupt, "log of range %d: "+format, args...).OnRange(r)
}

// The body of an entry is its type, its term and its data.

func appendEntry(b []byte, e *base.Entry) []byte {
	b = binary.AppendUvarint(append(b, byte(e.Type)), e.Term)
	return append(b, e.Data...)
}

// decodeEntry decodes a stored log entry. The entry's Data shares memory with the argument `value`.
func decodeEntry(r base.RangeID, index uint64, key, value []byte) (base.Entry, error) {
	body, ok := verifyChecksum(key, value)
	if !ok {
		return base.Entry{}, corrupt(r, "entry %d fails its checksum", index)
	}
	d := codec.NewReader(body)
	e := base.Entry{Index: index, Type: base.EntryType(d.Byte()), Term: d.Uvarint()}
	if d.Failed() {
		return base.Entry{}, corrupt(r, "entry %d is malformed", index)
	}
	e.Data = d.Take(uint64(d.Len()))
	return e, nil
}

// A log mark (an index and a term) is encoded as two varints. A hard state is encoded as two
// varints (the term and the commit index), followed by a protocol-specific body.

func appendNumbers(b []byte, ns ...uint64) []byte {
	for _, n := range ns {
		b = binary.AppendUvarint(b, n)
	}
	return b
}

func decodeNumbers(r base.RangeID, what string, key, value []byte, ns ...*uint64) error {
	body, ok := verifyChecksum(key, value)
	if !ok {
		return corrupt(r, "%s fails its checksum", what)
	}
	d := codec.NewReader(body)
	for _, n := range ns {
		*n = d.Uvarint()
	}
	if d.End(what) != nil {
		return corrupt(r, "%s is malformed", what)
	}
	return nil
}

func decodeHard(r base.RangeID, key, value []byte) (hs replication.HardState, err error) {
	body, ok := verifyChecksum(key, value)
	if !ok {
		return hs, corrupt(r, "hard state fails its checksum")
	}
	d := codec.NewReader(body)
	hs = replication.HardState{Term: d.Uvarint(), Commit: d.Uvarint(), Body: string(d.Bytes())}
	if d.End("hard state") != nil {
		return hs, corrupt(r, "hard state is malformed")
	}
	return hs, nil
}
