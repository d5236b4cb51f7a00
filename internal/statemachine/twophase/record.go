package twophase

import (
	"bytes"
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// recordKey returns the storage key for the transaction record of a commit attempt. The key is
// derived from `anchor`, which is the lowest key that the attempt writes in the range. If the range
// splits, the record therefore stays in the same range as the anchor.
func recordKey(anchor []byte, of base.Attempt) []byte {
	return codec.AppendAttempt(keys.AppendPrefix(nil, keys.FamilyTxn, anchor), of)
}

// Flags of a transaction record. They are stored on disk and must never be renumbered.
const (
	recordPrimary = 1 << iota
	recordImplicit
)

func appendRecord(b []byte, r *Record) []byte {
	b = append(b, byte(r.State), codec.Flag(recordPrimary, r.Primary)|codec.Flag(recordImplicit, r.Implicit))
	return AppendParts(binary.AppendUvarint(b, uint64(r.At)), r.Parts)
}

// decodeRecord reads a record, which aliases b.
func decodeRecord(b []byte) (r Record, err error) {
	d := codec.NewReader(b)
	r.State = State(d.Byte())
	flags := d.Byte()
	r.Primary, r.Implicit = flags&recordPrimary != 0, flags&recordImplicit != 0
	r.At, r.Parts = base.Timestamp(d.Uvarint()), ReadParts(&d)
	if r.State < Prepared || r.State > Aborted || flags&^(recordPrimary|recordImplicit) != 0 ||
		r.Primary != (len(r.Parts) > 0) {
		d.Fail("invalid combination of state %d, flags %#x and %d participants", r.State, flags, len(r.Parts))
	}
	return r, d.End("a transaction record")
}

// AppendParts appends the encoding of a transaction's participant list to b.
func AppendParts(b []byte, parts []Part) []byte {
	return codec.AppendList(b, parts, func(b []byte, p *Part) []byte {
		return codec.AppendBytes(codec.AppendBytes(b, p.First), p.Last)
	})
}

// ReadParts decodes a transaction's participant list. The keys in the result alias the Reader's
// input.
func ReadParts(r *codec.Reader) []Part {
	n := r.Count(2)
	if n == 0 {
		return nil
	}
	// The initial capacity is small because most transactions have few parts. codec.List is not
	// used because it would make r escape to the heap.
	parts := make([]Part, 0, min(n, 128))
	for ; n > 0 && !r.Failed(); n-- {
		parts = append(parts, Part{First: r.Bytes(), Last: r.Bytes()})
	}
	return parts
}

// read returns the transaction record of a commit attempt, or a zero Record if there is none. The
// record is stored under the key `anchor`, which is the lowest key that the attempt writes in this
// range.
func read(r storage.Reader, anchor []byte, of base.Attempt) (Record, error) {
	value, ok, err := r.Get(recordKey(anchor, of))
	if err != nil || !ok {
		return Record{}, err
	}
	return decodeRecord(value)
}

// visit calls f for each transaction record in a span.
func visit(r storage.Reader, span base.Span, f func(of base.Attempt, anchor []byte, rec *Record)) (err error) {
	it, err := r.NewIter(keys.FamilySpan(keys.FamilyTxn, span))
	if err != nil {
		return err
	}
	defer func() {
		if e := it.Close(); err == nil {
			err = e
		}
	}()
	for ok := it.First(); ok; ok = it.Next() {
		value, err := it.Value()
		if err != nil {
			return err
		}
		rec, err := decodeRecord(bytes.Clone(value))
		if err != nil {
			return err
		}
		_, anchor, suffix, err := keys.Decode(it.Key())
		if err != nil {
			return fault.Wrap(fault.Corrupt, err, "cannot decode the key of a transaction record")
		}
		d := codec.NewReader(suffix)
		of := d.Attempt()
		if err := d.End("the key of a transaction record"); err != nil {
			return err
		}
		f(of, bytes.Clone(anchor), &rec)
	}
	return it.Error()
}
