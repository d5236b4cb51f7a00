package statestore

import (
	"bytes"
	"cmp"
	"fmt"
	"math"

	"github.com/cespare/xxhash/v2"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// StateIn returns the state of a range in a view of the engine. It fails with RangeNotFound if
// there is none.
func StateIn(from storage.Reader, r base.RangeID) (*command.State, error) {
	record, ok, err := from.Get(keys.RangeState(r))
	if err != nil {
		return nil, err
	}
	if !ok {
		return nil, fault.New(fault.RangeNotFound, "no state record of range %d", r).OnRange(r)
	}
	return command.DecodeState(record)
}

// ReadRecords returns the records of a range that a backup has, as command.Load takes them, from a
// key on. next is the key of the record behind them; nil if there is none. They have size bytes on
// average. Where they end depends on nothing but the last record, so that later backups cut
// unchanged records at the same places. They use the memory of buf, as far as it goes.
//
// Versions that may be collected are left out. Each replica deletes them in its own time, and all
// are to give the same records. st has no locks.
func ReadRecords(
	buf []byte, r storage.Reader, st *command.State, from []byte, size int,
) (records, next []byte, err error) {
	records = buf[:0]
	for _, f := range keys.LastingFamilies {
		lower, upper := keys.FamilySpan(f, st.Descriptor.Span)
		if bytes.Compare(from, upper) >= 0 {
			continue
		}
		if bytes.Compare(from, lower) > 0 {
			lower = from
		}
		it, err := r.NewIter(lower, upper)
		if err != nil {
			return records, nil, err
		}
		if f == keys.FamilyVersion {
			it = mvcc.Lasting(it, command.Collectable(st.GCThreshold, st.Clock))
		}
		records, next, err = readFamily(it, records, size)
		if err = cmp.Or(err, it.Close()); err != nil || next != nil {
			return records, next, err
		}
	}
	return records, nil, nil
}

func readFamily(it storage.Iterator, records []byte, size int) (_, next []byte, err error) {
	atBoundary := false
	for ok := it.First(); ok; ok = it.Next() {
		if atBoundary {
			return records, bytes.Clone(it.Key()), nil
		}
		value, err := it.Value()
		if err != nil {
			return records, nil, err
		}
		records = command.AppendRecord(records, it.Key(), value)
		atBoundary = isChunkBoundary(it.Key(), len(it.Key())+len(value), size) || len(records) >= maxChunkFactor*size
	}
	return records, nil, it.Error()
}

// maxChunkFactor is how many times as large as the average some records may become together. One in 20 is
// cut there.
const maxChunkFactor = 3

// isChunkBoundary says whether records end with this one, which has so many bytes. Of all bytes, one in size
// is the last one.
func isChunkBoundary(key []byte, bytes, size int) bool {
	return xxhash.Sum64(key) < uint64(bytes)*(math.MaxUint64/uint64(bytes+size))
}

// Load makes records visible and durable that belong to a range and are in the order of their keys.
// Nobody may have read there before.
func Load(e engine.Engine, r base.RangeID, records []command.Record) (err error) {
	var files []string
	for len(records) > 0 && err == nil { // a file for each family, because keys of other ranges lie between
		files = append(files, fmt.Sprintf("load-%d-%d", r, len(files)))
		err = e.StageSST(files[len(files)-1], func(w engine.SSTWriter) (err error) {
			for family := records[0].Key[0]; len(records) > 0 && records[0].Key[0] == family &&
				err == nil; records = records[1:] {
				err = w.Set(records[0].Key, records[0].Value)
			}
			return err
		})
	}
	if err == nil && len(files) > 0 {
		err = e.Ingest(nil, nil, files...)
	}
	if err != nil {
		e.Unstage(files...)
	}
	return err
}
