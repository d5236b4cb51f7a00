package pebbleengine

import (
	"cmp"
	"fmt"
	"log/slog"
	"math"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/cockroachdb/pebble/v2/sstable/block"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
)

// Cache is a block cache. The engines of a node share one.
type Cache = pebble.Cache

// NewCache returns a block cache of the given size. Call Unref after closing the engines that use
// it.
func NewCache(bytes int64) *Cache { return pebble.NewCache(bytes) }

// Options configure a Pebble engine. The zero value is valid.
type Options struct {
	// WAL enables Pebble's write-ahead log, so that synced commits are durable. Without a
	// write-ahead log, data becomes durable only through a flush or an ingestion. Only the log
	// stores of earlier releases set WAL.
	WAL bool
	// Repair opens a store that may have corrupt SSTables. The engine then reads no file unless the
	// caller asks it to.
	Repair bool
	// KeepUnlisted keeps the SSTables that Pebble would delete, until DropUnlisted is called.
	KeepUnlisted bool
	// Cache is a shared block cache. If Cache is nil, the engine creates a private cache of size
	// CacheBytes.
	Cache *Cache
	// CacheBytes is the size of the engine's own cache. 0 means 8 MiB.
	CacheBytes int64
	// MemtableBytes is the size at which a memtable is flushed. 0 means 16 MiB. It is capped at 32
	// MiB, which keeps log replay at startup short (S4).
	MemtableBytes int64
	// Memtables is the maximum number of memtables in memory. At this limit, writes stall until a
	// flush completes. 0 means 4.
	Memtables int
	// FlushAge is how long a commit may stay in memory before a flush starts. 0 means 3 s. An
	// engine with a write-ahead log ignores FlushAge.
	FlushAge time.Duration
	// FS is the file system. If it is nil, the engine uses the operating system's file system, and
	// reports slow operations.
	FS vfs.FS
	// Clock times the pauses of flushes and compactions. If it is nil, Yield does nothing.
	Clock clock.Clock
	// Fatal is called once after an unrecoverable storage error. The node must then stop (S6). In
	// the meantime, all writes return that error. Fatal must not call the engine.
	Fatal func(error)
	// Listener is notified of disk problems and completed flushes.
	Listener Listener
	// Logger receives Pebble's own log messages. If it is nil, they are discarded.
	Logger *slog.Logger
}

// Listener holds callbacks for storage events. Each may be nil. They run on the engine's
// goroutines, so they must return quickly.
type Listener struct {
	// WriteStall is called when writes start or stop waiting for flushes or compactions.
	WriteStall func(stalled bool, reason string)
	DiskSlow   func(path, op string, elapsed time.Duration) // an operation took too long
	// DiskFull is called when an operation has failed because the disk is full. A write is then
	// tried once more.
	DiskFull func()
	// BackgroundError is called when a flush or compaction has failed. Pebble retries the
	// operation.
	BackgroundError func(error)
	Corruption      func(error) // a file failed its checksum; the error names the file
	Flushed         func()      // a flush has completed, so more data is durable
	// IDFilterResized reports how many bytes of the Go heap the filter of message IDs takes now.
	// The block cache has shrunk by as much.
	IDFilterResized func(bytes int64)
}

const (
	defaultCache      = 8 << 20
	defaultMemtable   = 16 << 20
	maxMemtable       = 32 << 20
	defaultFlushAge   = 3 * time.Second
	slowDiskThreshold = 2 * time.Second

	// l0CompactionThreshold controls when Pebble compacts L0. A compaction starts when the number
	// of overlapping L0 files reaches half this value. With random keys, each compaction rewrites
	// the whole level below, so a higher value reduces write amplification. However, each
	// overlapping L0 file increases read amplification.
	l0CompactionThreshold = 8

	// l0SecondCompaction is the number of overlapping L0 files at which Pebble starts a second
	// compaction. While the first one runs, the second can usually only merge L0 files with each
	// other, and the next compaction rewrites its output again. So it is a last resort before
	// writes stop at l0StopWrites.
	l0SecondCompaction = 24
	l0StopWrites       = 40

	// l0FileThreshold is the number of L0 files at which Pebble moves files to a lower level, even
	// if they do not overlap.
	//
	// Pebble can drop a fully deleted file only after the file has left L0. This threshold
	// therefore limits the disk space that deleted events occupy to about 128 MiB. A lower
	// threshold would make compactions rewrite more data.
	l0FileThreshold = 64

	// l0FileBytes is the target size of SSTables in L0. baseFileBytes is the target size in the
	// base level, just below L0. The size doubles with each further level.
	//
	// Pebble adds extra L0 files to a compaction until it reaches 25 * baseFileBytes. It adds even
	// files that overlap nothing in a lower level, and so rewrites files that it could simply move.
	// To avoid that, keep 25 * baseFileBytes below the amount of flushed data that triggers a
	// compaction.
	l0FileBytes   = 2 << 20
	baseFileBytes = 512 << 10

	// pebbleFormat is the format version of Pebble's files. In this version, SSTable footers have a
	// checksum, and corruption of the write-ahead log can be distinguished from a torn write. Raise
	// it only together with the format version of the data directory.
	pebbleFormat = pebble.FormatTableFormatV6
)

// comparer orders keys bytewise. Its name is stored on disk and must never change.
var comparer = func() *pebble.Comparer {
	c := *pebble.DefaultComparer
	c.Name = "almanac.v1"
	c.Split = keys.Split
	c.ImmediateSuccessor = immediateSuccessor
	return &c
}()

// immediateSuccessor appends to dst the smallest valid key prefix that sorts after the given
// prefix, as Pebble's Comparer requires. Usually that is the given prefix plus a zero byte.
//
// The prefix of an MVCC key is an exception. It ends with a terminator, and any byte after the
// terminator would be parsed as part of the version. For such a prefix, the function increments the
// terminator's last byte instead.
func immediateSuccessor(dst, prefix []byte) []byte {
	n := len(dst)
	dst = append(append(dst, prefix...), 0)
	if keys.Split(dst[n:]) == len(prefix)+1 {
		return dst
	}
	dst = dst[:len(dst)-1]
	dst[len(dst)-1]++ // cannot overflow, because the terminator's last byte is 0x01
	return dst
}

func (p *Pebble) pebbleOptions(o Options) *pebble.Options {
	memtable := o.MemtableBytes
	if memtable <= 0 {
		memtable = defaultMemtable
	}
	po := &pebble.Options{
		Cache:                       p.cache,
		Comparer:                    comparer,
		DisableWAL:                  !o.WAL,
		EventListener:               p.listener(o),
		FS:                          p.fs,
		FormatMajorVersion:          pebbleFormat,
		Logger:                      pebbleLogger{p, o.Logger},
		MemTableSize:                uint64(min(memtable, maxMemtable)),
		MemTableStopWritesThreshold: cmp.Or(o.Memtables, 4),
		L0CompactionThreshold:       l0CompactionThreshold,
		L0StopWritesThreshold:       l0StopWrites,
		LBaseMaxBytes:               64 << 20,
		CompactionConcurrencyRange:  func() (int, int) { return 1, 2 },
		MaxOpenFiles:                engine.OpenTables(),
	}
	po.DisableAutomaticCompactions, po.DisableConsistencyCheck, po.DisableTableStats = o.Repair, o.Repair, o.Repair
	if o.Repair { // a flush would otherwise wait for a compaction of L0
		po.L0StopWritesThreshold = math.MaxInt
	}
	po.BlockPropertyCollectors = []func() pebble.BlockPropertyCollector{newTimestampCollector, newOwnerCollector}
	po.Experimental.CompactionScheduler = &compactionSlots{}
	po.Experimental.DisableIngestAsFlushable = func() bool { return true }
	po.Experimental.EnableColumnarBlocks = func() bool { return true }
	po.Experimental.L0CompactionConcurrency = l0SecondCompaction
	po.Experimental.SpanPolicyFunc = p.sequences.policy
	po.TargetFileSizes[0], po.TargetFileSizes[1] = l0FileBytes, baseFileBytes
	po.L0CompactionFileThreshold = l0FileThreshold
	for i := range po.Levels {
		po.Levels[i].FilterPolicy = bloom.FilterPolicy(10)
		po.Levels[i].FilterType = pebble.TableFilter
		po.Levels[i].Compression = func() *block.CompressionProfile { return block.SnappyCompression }
	}
	po.EnsureDefaults()
	return po
}

func (p *Pebble) listener(o Options) *pebble.EventListener {
	l := o.Listener
	return &pebble.EventListener{
		BackgroundError: func(err error) {
			err = MapError(err)
			p.flushFailed.Store(true)
			select {
			case p.backgroundErr <- err:
			default:
			}
			if l.BackgroundError != nil {
				l.BackgroundError(err)
			}
			// A full disk is not fatal, because the write-ahead log still has the unflushed data.
			if o.WAL && fault.KindOf(err) != fault.DiskFull {
				// After any other error, the log store's disk cannot be trusted (S6).
				p.fail(err)
			}
		},
		DataCorruption: func(i pebble.DataCorruptionInfo) {
			if l.Corruption != nil {
				l.Corruption(CorruptFile(i.Path, i.Details))
			}
		},
		FlushBegin: func(pebble.FlushInfo) { p.sequences.onFlush() },
		FlushEnd: func(i pebble.FlushInfo) {
			if i.Err == nil && l.Flushed != nil {
				l.Flushed()
			}
		},
		WriteStallBegin: func(i pebble.WriteStallBeginInfo) {
			if l.WriteStall != nil {
				l.WriteStall(true, i.Reason)
			}
		},
		WriteStallEnd: func() {
			if l.WriteStall != nil {
				l.WriteStall(false, "")
			}
		},
	}
}

// pebbleLogger adapts slog to Pebble's logger interface. Its Fatalf method marks the engine as
// failed instead of exiting the process.
type pebbleLogger struct {
	p *Pebble
	l *slog.Logger
}

func (g pebbleLogger) Infof(format string, args ...any) {
	if g.l != nil {
		g.l.Debug(fmt.Sprintf(format, args...))
	}
}

func (g pebbleLogger) Errorf(format string, args ...any) {
	if g.l != nil {
		g.l.Error(fmt.Sprintf(format, args...))
	}
}

func (g pebbleLogger) Fatalf(format string, args ...any) {
	if g.p.err() != nil { // Pebble may repeat the operation in a tight loop until the process exits
		<-time.After(10 * time.Millisecond)
		return
	}
	err := MapError(fmt.Errorf("storage failed: %w", firstErr(format, args)))
	if g.l != nil {
		g.l.Error(err.Error())
	}
	g.p.fail(err)
}

// firstErr returns the first of args that is an error, so that the caller can classify the original
// error. If no argument is an error, firstErr returns the formatted message as an error.
func firstErr(format string, args []any) error {
	for _, a := range args {
		if err, ok := a.(error); ok {
			return err
		}
	}
	return fmt.Errorf(format, args...)
}
