package command

import (
	"bytes"
	"slices"

	"github.com/klauspost/compress/s2"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// AppendRecord appends a record to those of a backup.
func AppendRecord(b, key, value []byte) []byte {
	return codec.AppendBytes(codec.AppendBytes(b, key), value)
}

// Record is a record as it stands on disk. Logical is the part of its key that says to whom it
// belongs.
type Record struct{ Key, Logical, Value []byte }

// Check returns an error if a record is none that a range writes.
func (r *Record) Check() error {
	f, logical, suffix, err := keys.Decode(r.Key)
	if err != nil {
		return fault.Wrap(fault.Corrupt, err, "a record of a backup")
	}
	if f == keys.FamilyVersion {
		at, err := keys.VersionTimestamp(suffix)
		if err != nil || at == 0 || at > base.MaxTimestamp {
			return fault.New(fault.Corrupt, "a backup has no versions with keys such as %x", r.Key)
		}
		return mvcc.CheckVersion(r.Value, at)
	}
	p, err := keys.DecodePartition(logical)
	if err != nil {
		return fault.Wrap(fault.Corrupt, err, "a record of a backup")
	}
	return timeline.CheckRecord(p, f, suffix, r.Value)
}

// Records returns the records that AppendRecord has appended to b. They alias b, except for the
// logical keys.
func Records(b []byte) ([]Record, error) {
	var list []Record
	for d := codec.NewReader(b); d.Len() > 0; {
		r := Record{Key: d.Bytes(), Value: d.Bytes()}
		if d.Failed() {
			return nil, d.End("the records of a backup")
		}
		f, logical, _, err := keys.Decode(r.Key)
		if err != nil || !slices.Contains(keys.LastingFamilies, f) {
			return nil, fault.New(fault.Corrupt, "a backup has no records with keys such as %x", r.Key)
		}
		r.Logical = logical
		list = append(list, r)
	}
	return list, nil
}

// Pack compresses records from AppendRecord for a Load. They are in the order of their keys.
func Pack(records []byte) []byte { return s2.Encode(nil, records) }

// maxUnpacked bounds the records of a Load, so that a damaged one takes no more memory.
const maxUnpacked = 64 << 20

// unpack returns the records of a Load, in the order of their keys.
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
			return nil, fault.New(fault.Corrupt, "key %x is not in the span", records[i].Key)
		}
		if i > 0 && bytes.Compare(records[i-1].Key, records[i].Key) >= 0 {
			return nil, fault.New(fault.Corrupt, "key %x does not stand behind %x", records[i].Key, records[i-1].Key)
		}
	}
	return records, nil
}
