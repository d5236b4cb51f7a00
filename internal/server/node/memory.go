package node

import (
	"context"
	"os"
	"runtime/debug"
	"runtime/metrics"
	"time"

	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/gateway/admin"
	"github.com/almanacdb/almanac/internal/network/admission"
)

// memory is the budget of --memory, M, in shares. The node counts memory that grows with
// clients' requests, and refuses as busy a request that finds no room in its share; it sizes
// the rest once.
//
//	part           share   holds                                                  beyond it
//	block_cache    M/4     blocks of the state store                              evicts
//	memtables      3/32 M  the state store's writes before their flush: three     writes wait for a flush
//	                       of M/32, 32 MiB each at most
//	requests       M/8     requests being received and worked on, and answers     busy
//	                       until they are sent
//	proposals      M/16    commands from their arrival at the orderer until they  busy
//	                       are applied, in all the forms that they take until
//	                       then, those of other nodes' clients included
//	subscriptions  M/16    deliveries that wait for slow subscribers              fewer credits
//	streams        M/32    open streams of clients, 32 KiB each                   busy
//	snapshots      M/16    snapshots on their way to other nodes, 6 MiB each      tried again later
//	queues         M/64    messages to one peer, in each of three classes         dropped, sent again
//	unsaved        M/32    entries of all ranges from their arrival until the     busy; replication waits
//	                       log store has saved them
//	logs           M/64    recent entries of all ranges, 1 MiB of each at most    read from the log store
//	handout        M/64    events that members have or that are to be tried       groups go on with one
//	                       again, 256 bytes each                                  event at a time
//	heads          M/32    newest versions of keys that were used last            read from the state store
//
// The rest, about a sixth, is for copies on their way, for what the state store holds for scans,
// and for garbage before it is collected. The node does not count it. Go's own memory limit is 7/8
// M, because Go exceeds it while many requests come at once, less the part that C holds if the
// binary was built with cgo. The program itself, about 26 MiB of mapped file, comes on top.
type memory struct {
	budget        int64
	cache         int64
	memtables     memtables
	requests      *admission.Pool
	proposals     *admission.Pool
	subscriptions *admission.Pool // to subscribers
	streams       *admission.Pool
	snapshots     *admission.Pool
	queue         int64 // one of them
	unsaved       *admission.Pool
	entryCache    *admission.Pool
	dispatch      *admission.Pool
	inflight      int64 // of one range, to one follower; they lie in its queue
	versionCache  int64
	scans         int // that run at a time
}

// memtables is the size of the state store's memtables, and how many of them may be in memory
// before writes wait.
type memtables struct {
	bytes int64
	count int
}

// scanBudget is how much of the budget allows one more scan at a time. A scan of values of 512 KiB
// holds a few MiB while it runs.
const scanBudget = 64 << 20

func divideBudget(m int64) *memory {
	return &memory{
		budget: m, cache: m / 4, memtables: memtables{min(m/32, 32<<20), 3},
		requests: admission.NewPool(m / 8), proposals: admission.NewPool(m / 16),
		subscriptions: admission.NewPool(m / 16), streams: admission.NewPool(m / 32), snapshots: admission.NewPool(m / 16),
		queue: m / 64, inflight: max(min(m/64, 16<<20), 1<<20), versionCache: m / 32, scans: max(int(m/scanBudget), 2),
		unsaved: admission.NewPool(m / 32), entryCache: admission.NewPool(m / 64), dispatch: admission.NewPool(m / 64),
	}
}

// limitGo keeps Go's runtime within its part of the budget.
func (m *memory) limitGo() {
	limit := m.budget / 8 * 7
	if engine.OffHeap { // C holds these shares
		limit -= m.cache + m.allMemtables()
	}
	debug.SetMemoryLimit(limit)
}

func (m *memory) allMemtables() int64 { return m.memtables.bytes * int64(m.memtables.count) }

// parts returns the shares, and how much of each is used.
func (m *memory) parts(s *stores) []admin.MemoryPart {
	list := []admin.MemoryPart{
		{Name: "block_cache", Budget: m.cache}, {Name: "memtables", Budget: m.allMemtables()},
		{Name: "queues", Budget: m.queue}, {Name: "heads", Budget: m.versionCache},
	}
	if s.cache != nil {
		list[0].Used, list[0].Counted = s.cache.Size(), true
	}
	if p, ok := s.states.(interface{ MemtableBytes() int64 }); ok {
		list[1].Used, list[1].Counted = p.MemtableBytes(), true
	}
	for _, p := range []struct {
		name string
		pool *admission.Pool
	}{
		{"requests", m.requests}, {"proposals", m.proposals}, {"subscriptions", m.subscriptions}, {"streams", m.streams},
		{"snapshots", m.snapshots}, {"unsaved", m.unsaved}, {"logs", m.entryCache}, {"handout", m.dispatch},
	} {
		list = append(list, admin.MemoryPart{Name: p.name, Budget: p.pool.Limit(), Used: p.pool.Used(), Counted: true})
	}
	return list
}

const (
	heapCheckInterval = time.Second
	quietChecks       = 20       // seconds in a row: bursts that return sooner find their memory, and memtables are flushed
	quietBytes        = 4 << 20  // allocated in one of them at most
	minReleaseBytes   = 16 << 20 // less is not worth returning
)

// manageHeap sets how much garbage Go lets pile up, unless GOGC says it, and gives memory back to the
// machine once a load is over, until ctx ends. The runtime alone waits for a collection, which
// comes late when little is allocated, and then keeps memory that it may need again.
func (m *memory) manageHeap(ctx context.Context) {
	before, quiet, percent := heap{}, 0, 0
	gogcSet := os.Getenv("GOGC") != ""
	every(ctx, heapCheckInterval, func() {
		now := heapState()
		if p := gcPercent(now.live, uint64(m.budget/32)); !gogcSet && p != percent {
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

// gcPercent lets garbage pile up until it is as much as what is live, or room. With less room a
// process that holds little would spend its time on collections. With more, each allocation would
// touch memory that was not used lately: the machine has to find a page for it, which costs up to
// 16 µs under a hypervisor, far more than to collect garbage and use its pages again.
func gcPercent(live, headroom uint64) int {
	return 100 * int(min(max(headroom/max(live, 1), 1), 8))
}

// heap is the memory of the Go runtime, in bytes.
type heap struct {
	allocated uint64 // ever
	objects   uint64 // live ones, and garbage
	live      uint64 // at the last collection
	idle      uint64 // free, and not returned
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
