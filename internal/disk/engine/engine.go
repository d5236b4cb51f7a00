// Package engine defines the interfaces of a node's storage engines, which are ordered key-value
// stores. Package pebbleengine provides the engine of the state store (S5), package journal that of
// the log store, and package memengine an engine for tests. Package enginetest has the conformance
// suite for implementations of Engine.
//
// An engine treats keys as opaque bytes, with one exception: it uses keys.Split to separate a key's
// prefix from its version suffix.
package engine

import (
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// KV is the set of operations that every engine supports. A log store needs only these operations.
// It relies on a synced commit being durable as soon as Commit returns. The methods are safe for
// concurrent use unless their comments state otherwise.
type KV interface {
	// Get returns the value of a key, or false if the key does not exist. The caller owns the
	// returned slice.
	Get(key []byte) (value []byte, ok bool, err error)

	// Scan passes each key in [lower, upper) and its value to the callback `visit`, in key order.
	// It reads from a consistent snapshot, and a nil bound means unbounded. If the callback returns
	// an error, Scan stops and returns that error. The key and the value are valid only until the
	// callback returns.
	Scan(lower, upper []byte, visit func(key, value []byte) error) error

	// NewBatch returns an empty batch. If `indexed` is true, the batch also supports reads, which
	// see the engine's contents plus the batch's own writes. Otherwise the batch supports only
	// writes and Commit.
	NewBatch(indexed bool) Batch

	// Files lists the engine's current files, in ascending order of their numbers.
	Files() ([]File, error)

	// Verify checks all checksums of a file that Files has listed, unless the engine no longer
	// needs the file. It fails with fault.Corrupt if the file is corrupt or unreadable.
	Verify(File) error

	// Close closes the engine. It does not flush.
	Close() error
}

// File describes a file of an engine. A newer file has a higher number.
type File struct {
	Number, Bytes uint64
	// Lower and Upper bound the keys of an SSTable: [Lower, Upper). They are nil for other files.
	Lower, Upper []byte
}

// Engine is the storage engine of the state store, which holds the replicas' applied state. It has
// no write-ahead log, so a commit becomes durable only with a later flush or ingestion.
type Engine interface {
	KV
	storage.Reader
	storage.VersionFilter

	// NewSnapshot returns a view of the current state. The caller closes it.
	NewSnapshot() Snapshot

	// DurableGet returns the value that key would have if the machine crashed now.
	DurableGet(key []byte) (value []byte, ok bool, err error)

	// Flush makes all commits that preceded the call durable.
	Flush() error

	// NewSST returns a writer that builds one SSTable in memory. Pass the finished file to Stage.
	NewSST() SSTWriter

	// Stage durably stores a finished SSTable under the given name. The contents stay invisible
	// until Ingest is called with that name. When an engine is opened, it removes any files that an
	// earlier process staged.
	Stage(name string, sst []byte) error

	// StageSST is like Stage, but builds the SSTable by calling the function `write`.
	StageSST(name string, write func(SSTWriter) error) error

	// Unstage deletes files that Stage has stored. It ignores unknown names.
	Unstage(names ...string)

	// Ingest makes the named staged files visible, atomically and durably, and removes them from
	// the staging area. The files must not overlap. Range deletions in the files apply to all older
	// data (S2).
	//
	// Ingest invalidates the version cache for [lower, upper). This span should contain every MVCC
	// version that the files write or delete. The caller must invalidate any other affected
	// versions with storage.Forgetter before they are read.
	Ingest(lower, upper []byte, names ...string) error

	// Replace is like Ingest, but atomically drops everything in [lower, upper) first. It does not
	// read a file whose bounds lie in that interval, so it can remove a corrupt one. The engine
	// must not be in use for anything else.
	Replace(lower, upper []byte, names ...string) error

	// Compact reclaims the disk space of deleted data in [lower, upper), and has no other effect.
	// It may take a minute. It returns early if the engine is closed.
	Compact(lower, upper []byte) error

	// Yield asks the engine's background work to leave more CPU time to others for some seconds,
	// as far as that does not stall writes. It does not block.
	Yield()

	// DiskUsage estimates the size of [lower, upper) on disk, in bytes.
	DiskUsage(lower, upper []byte) (uint64, error)
}

// Scan implements KV.Scan on top of the iterators of r.
func Scan(r storage.Reader, lower, upper []byte, visit func(key, value []byte) error) (err error) {
	it, err := r.NewIter(lower, upper)
	if err != nil {
		return err
	}
	defer func() {
		if e := it.Close(); err == nil { // an earlier error, such as one from the callback, takes precedence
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
	// Empty reports whether the batch has no writes.
	Empty() bool
	// Commit applies the batch atomically. If `sync` is true, Commit waits until the batch is
	// durable. An engine that has no write-ahead log returns an error if `sync` is true. The caller
	// must not use the batch afterwards.
	Commit(sync bool) error
	// Close discards an uncommitted batch. After Commit, it does nothing.
	Close() error
}

// Snapshot is a read-only, point-in-time view of the engine. Close it promptly, because it prevents
// the engine from reclaiming the disk space of old data.
type Snapshot interface {
	storage.Reader
	Close() error
}

// SSTWriter writes one SSTable. Keys must be added in strictly increasing order. Range deletions
// must also be added in increasing order. A range deletion applies only to data that is older than
// the file, not to the file's own keys. An SSTWriter is not safe for concurrent use.
type SSTWriter interface {
	Set(key, value []byte) error
	DeleteRange(lower, upper []byte) error
	// Size estimates the size of the file so far, in bytes.
	Size() int
	// Finish returns the contents of the file. The writer must not be used afterwards.
	Finish() ([]byte, error)
}

// ErrBatchDone is returned if a batch is used after Commit or Close.
var ErrBatchDone = fault.New(fault.Internal, "a storage batch was used after it was committed or closed")
