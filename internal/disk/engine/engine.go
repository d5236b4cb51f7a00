// Package engine stores keys and values in order on one node. It has three implementations: Pebble
// for state stores, a journal for log stores, and a small one in memory for both, whose flushes,
// syncs and crashes a simulator controls (S5). The same conformance suite tests the first and the
// last. To the engine, keys are only bytes, with the division into prefix and suffix that package
// keys defines.
package engine

import (
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// KV is what all engines can do, and all that a log store needs: there a synced commit is durable
// when it returns. Its methods are safe for concurrent use unless a comment says otherwise.
type KV interface {
	// Get returns the value of key, owned by the caller; ok is false if there is none.
	Get(key []byte) (value []byte, ok bool, err error)

	// Scan calls visit for all keys in [lower, upper) of one moment, in order, until it returns an
	// error, and returns that. nil is no bound. Keys and values are valid during the call.
	Scan(lower, upper []byte, visit func(key, value []byte) error) error

	// NewBatch returns an empty batch. An indexed batch can be read: it shows its own writes on
	// top of the engine. A batch that is not indexed has only the writing methods and Commit.
	NewBatch(indexed bool) Batch

	// Close closes the engine. It does not flush.
	Close() error
}

// Engine is the engine of a state store. There a commit is durable only after a later Flush or
// ingest.
type Engine interface {
	KV
	storage.Reader

	// NewSnapshot returns a view of the current state. The caller closes it.
	NewSnapshot() Snapshot

	// DurableGet returns the value that key would have if the machine crashed now.
	DurableGet(key []byte) (value []byte, ok bool, err error)

	// Flush makes everything durable that was committed before the call.
	Flush() error

	// NewSST returns a writer for one sorted file in memory, which Stage can then store.
	NewSST() SSTWriter

	// Stage stores a finished file durably under a name, but does not make it visible. Opening
	// an engine removes files that an earlier process staged.
	Stage(name string, sst []byte) error

	// StageSST does the same with a file that write writes.
	StageSST(name string, write func(SSTWriter) error) error

	// Unstage removes staged files. It ignores unknown names.
	Unstage(names ...string)

	// Ingest makes staged files visible, atomically and durably, and removes them from staging.
	// Their range deletes cover everything older (S2). The files must not overlap. The versions
	// that they write or delete lie in [lower, upper), but for those that are forgotten before
	// somebody reads them (storage.Forgetter).
	Ingest(lower, upper []byte, names ...string) error

	// Compact frees the disk space of what was deleted in [lower, upper). It may take a minute, and
	// changes nothing else. It is over early if the engine is closed.
	Compact(lower, upper []byte) error

	// DiskUsage estimates the size of [lower, upper) on disk, in bytes.
	DiskUsage(lower, upper []byte) (uint64, error)
}

// Scan is Scan for what has iterators.
func Scan(r storage.Reader, lower, upper []byte, visit func(key, value []byte) error) (err error) {
	it, err := r.NewIter(lower, upper)
	if err != nil {
		return err
	}
	defer func() {
		if e := it.Close(); err == nil { // else the error of visit comes back as it is
			err = e
		}
	}()
	for ok := it.First(); ok; ok = it.Next() {
		v, err := it.Value()
		if err != nil {
			return err
		}
		if err := visit(it.Key(), v); err != nil {
			return err
		}
	}
	return it.Error()
}

// Batch collects writes. It is not safe for concurrent use.
type Batch interface {
	storage.View
	// Empty says whether the batch has no writes.
	Empty() bool
	// Commit applies the batch atomically. With sync it waits until the batch is durable; that
	// fails on an engine without a write-ahead log. Don't use the batch afterwards.
	Commit(sync bool) error
	// Close drops a batch that was not committed. After Commit it does nothing.
	Close() error
}

// Snapshot is a view of one state of the engine. Close it soon, because it keeps old data on
// disk.
type Snapshot interface {
	storage.Reader
	Close() error
}

// SSTWriter writes one sorted file. Add keys in strictly rising order, and range deletes too.
// Range deletes cover only data that is older than the file. It is not safe for concurrent use.
type SSTWriter interface {
	Set(key, value []byte) error
	DeleteRange(lower, upper []byte) error
	// Size estimates the size of the file so far, in bytes.
	Size() int
	// Finish returns the file. Don't use the writer afterwards.
	Finish() ([]byte, error)
}

// ErrBatchDone is the error for the use of a batch after Commit or Close.
var ErrBatchDone = fault.New(fault.Internal, "batch used after it was committed or closed")
