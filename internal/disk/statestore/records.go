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

// StateIn reads a range's state record from the given reader. It fails with RangeNotFound if there
// is no such record.
func StateIn(from storage.Reader, r base.RangeID) (*command.State, error) {
	record, ok, err := from.Get(keys.RangeState(r))
	if err != nil {
		return nil, err
	}
	if !ok {
		return nil, fault.New(fault.RangeNotFound, "range %d has no state record", r).OnRange(r)
	}
	return command.DecodeState(record)
}

// ReadRecords reads one chunk of a range's records for a backup, in the encoding that command.Load
// accepts. The range must have no locks.
//
// The chunk starts at the key `from`, and chunks are `size` bytes long on average. The second
// result is the first key of the next chunk, or nil after the last chunk. The buffer `buf` is
// reused if it is large enough.
//
// Chunking is content-defined: a boundary depends only on the record before it. Later backups
// therefore split unchanged data at the same keys and can share chunks.
//
// ReadRecords skips versions that are eligible for MVCC garbage collection. Replicas delete those
// versions at different times, but must all return the same records.
func ReadRecords(
	buf []byte, r storage.Reader, st *command.State, from []byte, size int,
) (records, next []byte, err error) {
	records = buf[:0]
	for _, f := range keys.PersistentFamilies {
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

// maxChunkFactor caps the size of a chunk, as a multiple of the average size. About one chunk in 20
// reaches the cap.
const maxChunkFactor = 3

// isChunkBoundary reports whether a backup chunk ends after the record with the given key. The
// decision is pseudo-random, based on a hash of the key. The longer the record (`bytes`), the more
// likely it is to end a chunk. The desired average chunk size is `size`.
func isChunkBoundary(key []byte, bytes, size int) bool {
	return xxhash.Sum64(key) < uint64(bytes)*(math.MaxUint64/uint64(bytes+size))
}

// Load durably ingests records into range r. The caller must sort the records by key. Load does not
// invalidate the cache of MVCC versions, so it may be used only for keys that have never been read.
func Load(e engine.Engine, r base.RangeID, records []command.Record) (err error) {
	var files []string
	// Write a separate SSTable for each key family. A single SSTable would span the keys of other
	// ranges, which sort between this range's families.
	for len(records) > 0 && err == nil {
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
