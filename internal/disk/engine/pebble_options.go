package engine

import (
	"cmp"
	"fmt"
	"log/slog"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/cockroachdb/pebble/v2/sstable/block"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// Cache is a cache of blocks. The engines of a node share one.
type Cache = pebble.Cache

// NewCache returns a cache of this many bytes. Call Unref after closing the engines that use
// it.
func NewCache(bytes int64) *Cache { return pebble.NewCache(bytes) }

// Options are the settings of an engine on disk. The zero value works. A journal uses PartBytes,
// and those about files and failures.
type Options struct {
	// WAL gives Pebble a write-ahead log, so that synced commits are durable. Without it, data
	// becomes durable by Flush, Ingest, and flushes that Pebble starts because of size or age. Only
	// the log stores of earlier releases have one.
	WAL bool
	// Cache is the shared cache of blocks. If it is nil, the engine creates one of CacheBytes.
	Cache *Cache
	// CacheBytes is the size of the engine's own cache. 0 means 8 MiB.
	CacheBytes int64
	// MemtableBytes is the size at which a memtable is flushed. 0 means 16 MiB. The limit is 32
	// MiB, so that replay at start is short (S4).
	MemtableBytes int64
	// Memtables is how many memtables may be in memory before writes wait for a flush. 0 means
	// 4.
	Memtables int
	// FlushAge is how long a commit may stay in memory before a flush starts, if there is no
	// write-ahead log. 0 means 3 s.
	FlushAge time.Duration
	// FS is the file system. nil means the machine's, with a check for slow operations.
	FS vfs.FS
	// Fatal is called once if storage has failed so badly that the engine can promise nothing.
	// The node must stop (S6). Until then all writes return the error. Fatal must not call the
	// engine.
	Fatal func(error)
	// Listener is told about problems and flushes.
	Listener Listener
	// Logger gets Pebble's own log. nil drops it.
	Logger *slog.Logger
}

// Listener has functions that the engine calls when something happens. Each may be nil. The
// engine's goroutines call them, so they must return soon and do no I/O.
type Listener struct {
	// writes wait for flushes or compactions, or no longer do
	WriteStall      func(stalled bool, reason string)
	DiskSlow        func(path, op string, elapsed time.Duration) // an operation took too long
	DiskFull        func()                                       // an operation failed because the disk is full
	BackgroundError func(error)                                  // a flush or compaction failed; Pebble repeats it
	Corruption      func(error)                                  // a file failed its checksum; the error names it
	Flushed         func()                                       // a flush has ended, so more data is durable
}

const (
	defaultMemtable   = 16 << 20
	maxMemtable       = 32 << 20
	defaultFlushAge   = 3 * time.Second
	slowDiskThreshold = 2 * time.Second

	// These are twice the numbers of flushed files that may overlap before Pebble compacts them.
	// With random keys a compaction rewrites the whole level below, so compacting more at once
	// costs less for each byte. But every flushed file is another place where reads must look.
	l0CompactionThreshold = 8

	// This is how many flushed files may rest beside each other before Pebble moves them down.
	// Pebble drops deleted files as a whole only below the first level, so this bounds how much
	// space events keep after they were deleted: about 128 MiB. With a smaller number, compactions
	// rewrite more.
	l0FileThreshold = 64

	// These are the sizes of sorted files: l0FileBytes for flushed memtables, baseFileBytes for the
	// first level below. Each further level has files of twice the size. A compaction also takes
	// flushed files that overlap nothing below, as long as it takes less than 25 times baseFileBytes in
	// total. This must be less than the flushes that start a compaction, or compactions rewrite
	// files that Pebble can just move.
	l0FileBytes   = 2 << 20
	baseFileBytes = 512 << 10

	// This is the format of Pebble's files. Sorted files have a checksum in the footer, and the
	// write-ahead log can tell damage from its end. Raise it only together with the format
	// version of the data directory.
	pebbleFormat = pebble.FormatTableFormatV6
)

// comparer orders keys by their bytes. Its name is on disk, so it can never change.
var comparer = func() *pebble.Comparer {
	c := *pebble.DefaultComparer
	c.Name = "almanac.v1"
	c.Split = keys.Split
	c.ImmediateSuccessor = immediateSuccessor
	return &c
}()

// immediateSuccessor appends the smallest key above prefix that is itself a prefix. Every key
// that starts with the terminated prefix of a version belongs to that prefix. So the successor
// is the first key that does not start with it.
func immediateSuccessor(dst, prefix []byte) []byte {
	n := len(dst)
	dst = append(append(dst, prefix...), 0)
	if keys.Split(dst[n:]) == len(prefix)+1 {
		return dst
	}
	dst = dst[:len(dst)-1]
	dst[len(dst)-1]++ // the terminator ends in 0x01
	return dst
}

func (p *Pebble) pebbleOptions(o Options) *pebble.Options {
	memtable := o.MemtableBytes
	if memtable <= 0 {
		memtable = defaultMemtable
	}
	po := &pebble.Options{
		Cache:                       o.Cache,
		CacheSize:                   o.CacheBytes,
		Comparer:                    comparer,
		DisableWAL:                  !o.WAL,
		EventListener:               p.listener(o),
		FS:                          p.fs,
		FormatMajorVersion:          pebbleFormat,
		Logger:                      pebbleLogger{p, o.Logger},
		MemTableSize:                uint64(min(memtable, maxMemtable)),
		MemTableStopWritesThreshold: cmp.Or(o.Memtables, 4),
		L0CompactionThreshold:       l0CompactionThreshold,
		L0StopWritesThreshold:       40,
		LBaseMaxBytes:               64 << 20,
		CompactionConcurrencyRange:  func() (int, int) { return 1, 2 },
		MaxOpenFiles:                openTables(),
	}
	po.Experimental.DisableIngestAsFlushable = func() bool { return true }
	po.Experimental.EnableColumnarBlocks = func() bool { return true }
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
			if o.WAL && fault.KindOf(err) != fault.DiskFull { // the log also has the data that could not be written
				p.fail(err) // don't trust the log store's disk any more (S6)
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

// pebbleLogger prevents Pebble from ending the process. It stores a fatal error of Pebble as
// the engine's failure.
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
	err := MapError(fmt.Errorf("storage failed: %w", firstErr(format, args)))
	if g.l != nil {
		g.l.Error(err.Error())
	}
	g.p.fail(err)
}

// firstErr returns the formatted message as an error. It wraps the first error among the
// arguments, which keeps that error's kind.
func firstErr(format string, args []any) error {
	for _, a := range args {
		if err, ok := a.(error); ok {
			return err
		}
	}
	return fmt.Errorf(format, args...)
}
