package node

import (
	"context"
	"os"
	"runtime/debug"
	"runtime/metrics"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
	"github.com/almanacdb/almanac/internal/gateway/admin"
	"github.com/almanacdb/almanac/internal/network/admission"
)

// memory divides the --memory budget, M, into shares. Memory that grows with client load is
// accounted for, and a request that does not fit into its share is rejected as busy. The other
// shares are sized once, at startup.
//
//	part           share   contents                                        when it is full
//	block_cache    M/4     blocks of the state store                       blocks are evicted
//	memtables      3/32 M  unflushed writes of the state store: three      writes wait for a flush
//	                       memtables of M/32, at most 32 MiB each
//	requests       M/8     requests being received or processed, and       busy error
//	                       responses until they are sent
//	proposals      M/16    commands, in all their encodings, from their    busy error
//	                       arrival at the leader until they are applied,
//	                       including those forwarded by other nodes
//	subscriptions  M/16    deliveries waiting for slow subscribers         fewer credits are granted
//	changes        M/32    changes waiting for slow watchers               watches catch up later
//	watches        M/32    watches, recent changes of watched ranges,      new watches and key leases
//	                       and the timers of key leases                    are rejected
//	streams        M/32    open client streams, 32 KiB each                busy error
//	snapshots      M/16    snapshots being sent, 6 MiB each                retried later
//	queues         M/64    messages to one peer, for each of the five      dropped and resent
//	                       message classes
//	unsaved        M/32    log entries of all ranges that the log store    busy error; replication
//	                       has not saved yet                               waits
//	logs           M/64    cache of recent log entries, at most 1 MiB      read from the log store
//	                       per range
//	handout        M/64    events that are unacked or awaiting a retry,    each consumer group gets
//	                       256 bytes each                                  one event at a time
//	heads          M/32    newest versions of recently used keys           read from the state store
//
// The remainder, about a tenth, is not accounted for. It covers temporary copies, the state
// store's memory for scans, and uncollected garbage.
//
// One HTTP batch at a time can take up to M/3 more for its decoded headers, because released
// clients send such batches. The garbage collector runs more often meanwhile, which keeps a node of
// 256 MiB within its budget unless its other shares are full.
//
// Go's soft memory limit is only 7/8 M, because Go overshoots it during bursts of requests. In a
// cgo build, the limit is further reduced by the shares that are allocated outside the Go heap. The
// mapped executable, about 26 MiB, comes on top of the budget.
type memory struct {
	budget        int64
	cache         int64
	idFilter      atomic.Int64 // bytes of the block cache's share that the filter of message IDs has borrowed
	memtables     memtables
	requests      *admission.Pool
	headers       *admission.Pool
	proposals     *admission.Pool
	subscriptions *admission.Pool // deliveries on their way to subscribers
	changes       *admission.Pool // changes on their way to watchers
	watches       *admission.Pool
	streams       *admission.Pool
	snapshots     *admission.Pool
	queue         int64 // size of one send queue
	unsaved       *admission.Pool
	entryCache    *admission.Pool
	dispatch      *admission.Pool
	// inflight limits how many bytes a range can have sent to one follower without an
	// acknowledgement. These bytes count toward the size of the send queue.
	inflight     int64
	versionCache int64
	scans        int // maximum number of concurrent scans
}

// memtables specifies the size of the state store's memtables, and how many may be in memory before
// writes stall.
type memtables struct {
	bytes int64
	count int
}

// scanBudget limits the number of concurrent scans. The node allows one scan for every scanBudget
// bytes of --memory. A scan uses a few MiB if the values are 512 KiB each.
const scanBudget = 64 << 20

func divideBudget(m int64) *memory {
	return &memory{
		budget:        m,
		cache:         m / 4,
		memtables:     memtables{min(m/32, 32<<20), 3},
		requests:      admission.NewPool(m / 8),
		headers:       admission.NewPool(m / 3),
		proposals:     admission.NewPool(m / 16),
		subscriptions: admission.NewPool(m / 16),
		changes:       admission.NewPool(m / 32),
		watches:       admission.NewPool(m / 32),
		streams:       admission.NewPool(m / 32),
		snapshots:     admission.NewPool(m / 16),
		queue:         m / 64,
		inflight:      max(min(m/64, 16<<20), 1<<20),
		versionCache:  m / 32,
		scans:         max(int(m/scanBudget), 2),
		unsaved:       admission.NewPool(m / 32),
		entryCache:    admission.NewPool(m / 64),
		dispatch:      admission.NewPool(m / 64),
	}
}

// limitGo sets the Go runtime's soft memory limit to its part of the budget.
func (m *memory) limitGo() { debug.SetMemoryLimit(m.goLimit()) }

func (m *memory) goLimit() int64 {
	limit := m.budget / 8 * 7
	if pebbleengine.OffHeap { // with cgo, the cache and the memtables are outside the Go heap
		limit -= m.cache - m.idFilter.Load() + m.allMemtables()
	}
	return limit
}

func (m *memory) allMemtables() int64 { return m.memtables.bytes * int64(m.memtables.count) }

// scarceForReaders reports whether half of a share is in use that slow subscribers or replays can
// occupy.
func (m *memory) scarceForReaders() bool {
	return 2*m.subscriptions.Used() >= m.subscriptions.Limit() || 2*m.requests.Used() >= m.requests.Limit()
}

// parts returns each component's share of the budget and its current usage.
func (m *memory) parts(s *stores) []admin.MemoryPart {
	list := []admin.MemoryPart{
		{Name: "block_cache", Budget: m.cache}, {Name: "memtables", Budget: m.allMemtables()},
		{Name: "queues", Budget: m.queue}, {Name: "heads", Budget: m.versionCache},
	}
	if s.loaded.Load() {
		if s.cache != nil {
			list[0].Used, list[0].Counted = s.cache.Size(), true
		}
		if p, ok := s.states.(interface{ MemtableBytes() int64 }); ok {
			list[1].Used, list[1].Counted = p.MemtableBytes(), true
		}
	}
	for _, p := range []struct {
		name string
		pool *admission.Pool
	}{
		{"requests", m.requests}, {"proposals", m.proposals}, {"subscriptions", m.subscriptions},
		{"changes", m.changes}, {"watches", m.watches}, {"streams", m.streams},
		{"snapshots", m.snapshots}, {"unsaved", m.unsaved}, {"logs", m.entryCache}, {"handout", m.dispatch},
		{"headers", m.headers},
	} {
		list = append(list, admin.MemoryPart{Name: p.name, Budget: p.pool.Limit(), Used: p.pool.Used(), Counted: true})
	}
	return list
}

const (
	heapCheckInterval = time.Second
	// quietChecks determines when the node returns memory to the OS: after this many consecutive
	// heap checks have found little allocation. The delay lets recurring bursts of load reuse their
	// memory, and gives the memtables time to be flushed.
	quietChecks     = 20
	quietBytes      = 4 << 20  // allocating less than this between two heap checks counts as quiet
	minReleaseBytes = 16 << 20 // a smaller amount is not worth returning to the OS
)

// manageHeap tunes the Go garbage collector until ctx is done. It adjusts the memory limit, and the
// GC percentage unless GOGC is set.
//
// It also returns memory to the OS when a period of load has ended. The Go runtime would be slow to
// do so: an idle process rarely collects garbage, and the runtime keeps freed memory for reuse.
func (m *memory) manageHeap(ctx context.Context) {
	before, quiet, percent := heap{}, 0, 0
	gogcSet := os.Getenv("GOGC") != ""
	every(ctx, heapCheckInterval, func() {
		m.limitGo()
		now := heapState()
		if p := gcPercent(now.live, m.garbageHeadroom()); !gogcSet && p != percent {
			percent = p
			debug.SetGCPercent(p)
		}
		if now.allocated-before.allocated < quietBytes {
			quiet++
		} else {
			quiet = 0
		}
		before = now
		if quiet == quietChecks || quiet > quietChecks && now.idle+now.garbage() > minReleaseBytes {
			debug.FreeOSMemory()
		}
	})
}

// garbageHeadroom returns how much garbage may accumulate between two collections. The budget has a
// tenth to spare, but beyond 64 MiB, the page faults cost more than the saved collections.
func (m *memory) garbageHeadroom() uint64 {
	return uint64(max(min(m.budget/10, 64<<20), m.budget/32))
}

// gcPercent returns the GOGC value for a live heap of the given size. The value lets about
// `headroom` bytes of garbage accumulate between collections. It is clamped to between 100% and
// 800%.
//
// With less headroom, a process with a small heap would spend most of its time collecting garbage.
// With more headroom, allocations would keep touching new pages, and each new page causes a page
// fault. Under a hypervisor, a page fault costs up to 16 µs. It is far cheaper to collect garbage
// and reuse pages.
func gcPercent(live, headroom uint64) int {
	return 100 * int(min(max(headroom/max(live, 1), 1), 8))
}

// heap holds memory statistics of the Go runtime, in bytes.
type heap struct {
	allocated uint64 // cumulative allocations
	objects   uint64 // live objects plus uncollected garbage
	live      uint64 // live objects as of the last garbage collection
	idle      uint64 // free memory not yet returned to the OS
}

func (h heap) garbage() uint64 { return h.objects - min(h.objects, h.live) }

func heapState() heap {
	s := []metrics.Sample{
		{Name: "/gc/heap/allocs:bytes"}, {Name: "/memory/classes/heap/objects:bytes"},
		{Name: "/gc/heap/live:bytes"}, {Name: "/memory/classes/heap/free:bytes"},
	}
	metrics.Read(s)
	return heap{s[0].Value.Uint64(), s[1].Value.Uint64(), s[2].Value.Uint64(), s[3].Value.Uint64()}
}
