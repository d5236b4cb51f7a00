package command

import (
	"bytes"
	"slices"

	"github.com/klauspost/compress/s2"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// AppendRecord appends one key-value record to the encoded records of a backup.
func AppendRecord(b, key, value []byte) []byte {
	return codec.AppendBytes(codec.AppendBytes(b, key), value)
}

// Record is a key-value pair in its on-disk encoding. Key is the physical key in the storage
// engine. Logical is the logical key that Key contains. It determines the range that owns the
// record.
type Record struct{ Key, Logical, Value []byte }

// Check validates a record from a backup. It returns an error if no range could have written the
// record.
func (r *Record) Check() error {
	f, logical, suffix, err := keys.Decode(r.Key)
	if err != nil {
		return fault.Wrap(fault.Corrupt, err, "cannot decode the key of a backup record")
	}
	if f == keys.FamilyVersion {
		at, err := keys.VersionTimestamp(suffix)
		if err != nil || at == 0 || at > base.MaxTimestamp {
			return fault.New(fault.Corrupt, "the backup record with key %x has an invalid version timestamp", r.Key)
		}
		return mvcc.CheckVersion(r.Value, at)
	}
	if f == keys.FamilyLease {
		return lease.CheckRecord(logical, suffix, r.Value)
	}
	p, err := keys.DecodePartition(logical)
	if err != nil {
		return fault.Wrap(fault.Corrupt, err, "cannot decode the partition ID in the key of a backup record")
	}
	return timeline.CheckRecord(p, f, suffix, r.Value)
}

// Records decodes a sequence of records that AppendRecord encoded. The Key and Value of each record
// share memory with b.
func Records(b []byte) ([]Record, error) {
	var list []Record
	for d := codec.NewReader(b); d.Len() > 0; {
		r := Record{Key: d.Bytes(), Value: d.Bytes()}
		if d.Failed() {
			return nil, d.End("the list of backup records")
		}
		f, logical, _, err := keys.Decode(r.Key)
		if err != nil || !slices.Contains(keys.PersistentFamilies, f) {
			return nil, fault.New(fault.Corrupt, "a backup record has the invalid key %x", r.Key)
		}
		r.Logical = logical
		list = append(list, r)
	}
	return list, nil
}

// Pack compresses records for a Load command. The caller must encode them with AppendRecord, in key
// order.
func Pack(records []byte) []byte {
	//lint:ignore SA1019 S2 is part of the log's format.
	return s2.Encode(nil, records)
}

// maxUnpacked limits the decompressed size of the records in a Load, in bytes, so that a corrupt
// command cannot exhaust memory.
const maxUnpacked = 64 << 20

// unpack decompresses and validates the records of a Load, and returns them sorted by key.
func (l *Load) unpack() ([]Record, error) {
	b := l.Records
	if len(b) > 0 && !l.Loose {
		n, err := s2.DecodedLen(b)
		if err == nil && n > maxUnpacked {
			err = s2.ErrTooLarge
		}
		if err == nil {
			b, err = s2.Decode(nil, b)
		}
		if err != nil {
			return nil, err
		}
	}
	records, err := Records(b)
	if err != nil {
		return nil, err
	}
	if l.Loose {
		slices.SortFunc(records, func(a, b Record) int { return bytes.Compare(a.Key, b.Key) })
	}
	for i := range records {
		if !l.Span.ContainsKey(records[i].Logical) {
			return nil, fault.New(fault.Corrupt, "the backup record with key %x is outside the span being restored",
				records[i].Key)
		}
		if i > 0 && bytes.Compare(records[i-1].Key, records[i].Key) >= 0 {
			return nil, fault.New(fault.Corrupt, "backup records are out of order: key %x must sort after %x",
				records[i].Key, records[i-1].Key)
		}
	}
	return records, nil
}
