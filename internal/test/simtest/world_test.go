package simtest

import (
	"container/heap"
	"fmt"
	"hash/fnv"
	"math/rand/v2"
	"reflect"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/raft"
	"github.com/almanacdb/almanac/internal/test/lincheck"
	"github.com/almanacdb/almanac/internal/test/simnet"
)

// Config says what to simulate.
type Config struct {
	Seed     uint64
	Faults   time.Duration // how long clients run under faults; default 30 s
	Nodes    int           // by default the seed decides
	Small    bool          // use few clients that do little
	Mutation *Mutation
	// LoseDisks makes nodes lose their disks more often than other faults happen.
	LoseDisks bool
	// Damage makes blocks of the state stores unreadable. Nodes then lose no disks.
	Damage bool
	// Grow makes ranges split more often, replicas move, and nodes join and leave. Every sixth seed
	// does so too.
	Grow bool
	// Protocol replicates the keys. By default the seed decides.
	Protocol base.Protocol
	// Switch makes the ranges of keys change from chains to raft and back all the time.
	Switch bool
	// Merges makes the ranges of keys split and merge all the time.
	Merges bool
	// Transfers adds clients whose transactions write several ranges.
	Transfers bool
	// Backups adds a client that makes backups all the time and judges each.
	Backups bool
	// Watches adds clients that watch keys.
	Watches bool
	// Leases replaces all clients with clients of key leases and of watches.
	Leases bool
	// Jobs replaces the clients of keys and the groups' members with workers that run long jobs,
	// and selects the faults.
	Jobs jobFaults
	// Keyed makes the shared group of such a run limit its keys to one event, and gives all groups
	// a window so small that their retry lists are indexed.
	Keyed bool
	// Limited gives the shared group of such a run a rate and a limit of events in flight.
	Limited bool
	// Workflows gives some jobs of the first group steps, waits and signals.
	Workflows bool
	// ReadLeases selects the ranges that serve reads under a lease. By default the seed decides.
	ReadLeases readLeases
	// Liveness is set by the tests of lasting faults. Queues are then large enough for all
	// requests, and nodes do not learn that a cut has broken their connections.
	Liveness bool
	// Tick is a tenth of the election timeout. The default is half of the product's.
	Tick time.Duration
	// CallTimeout is how long a client waits for one attempt. By default, that is below a second.
	CallTimeout time.Duration
	// Level is the feature level at which the cluster starts. By default the seed decides.
	Level uint32
	// Upgrade starts the cluster at the last release's feature level, unless Level is set, and
	// finalizes the upgrade amid the faults.
	Upgrade bool
	// KeysOnly leaves out the clients of events.
	KeysOnly bool
	// SchedulesOnly is set by the tests of schedules, whose topic has no consumer groups.
	SchedulesOnly bool
	Sleeps        bool   // set by the tests of hibernation, which run at the newest feature level
	Dir           string // directory for the drawing of a history that is not linearizable
	// Trace receives every line of the trace. If it is nil, only the last lines are kept.
	Trace func(string)
}

// World is a simulated cluster with everything around it. It belongs to one goroutine.
type World struct {
	cfg   Config
	rng   *rand.Rand    // for decisions of the simulator
	now   *clock.Manual // true time; nodes have their own clocks
	repl  *simnet.Network
	calls *simnet.Network
	lost  map[[2]base.NodeID]bool // pairs of nodes of which the first will soon hear that the connection broke
	nodes []*node
	// These count the replication messages of the system range, and those of all other ranges.
	systemMessages, dataMessages int

	ranges   []base.RangeDescriptor                // as the replicas that know most describe them
	past     base.RangeDescriptor                  // the last range that was split, before that
	splits   int                                   // asked for
	absorbed map[base.RangeID]base.RangeDescriptor // by their left neighbours

	catalogued bool // the catalogue has its first records
	replacing  bool // a node joins, and then another one leaves
	leaver     *node
	removing   bool // the next node dies that is to remove a replica
	undecided  bool // see amidDecision
	missing    *missedMerge
	timers     timerHeap
	seq        uint64
	trace      trace
	count      Counts
	rec        *lincheck.Recorder
	watch      watcher
	load       load
	traps      []*trap
	broken     []string // violations

	second clock.Mono // current second of true time, and the number of steps in it
	steps  int

	manual bool // a script decides when a node starts again
	harm   bool // faults may still happen

	streams bool // the only faults are streams of acks

	installs    map[string]int // the number of snapshots that each replica has installed
	keepEntries uint64         // see store.Options
	limits      store.Limits
	collect     store.Collect
	updates     bool          // clients also read a key at a snapshot, and write it only if it has not changed
	forgets     bool          // clients compact nearly all history, miss answers and repeat requests late
	raft        raft.Options  // limits alone
	unsaved     int           // bytes of log entries that a node may hold before they are saved
	flushEvery  time.Duration // about how often the state stores flush
}

// Counts says what happened in a run, so that a test can tell whether it was eventful.
type Counts struct {
	Crashes, Kills, PowerCuts, PointCrashes, RecoveryCrashes, Restarts int
	Corruptions, Damaged                                               int // Damaged counts replicas
	DiskErrors, SyncErrors, SlowDisks, HungDisks, DisksLost            int // DiskErrors includes SyncErrors
	Pauses, WallSteps, Transfers                                       int
	// the last four count messages and connections
	Partitions, OneWayCuts, BadLinks, Lost, Duplicated, Overtaken, Reset int
	// nodes that others believed to be gone; Rumours: wrongly
	Gone, Rumours                              int
	Writes, Reads, Snapshots, Unknown, Refused int // operations of clients on keys
	// writes that were answered after a try with an unknown outcome
	Retried                                                                int
	FollowerReads, SnapshotsAgain, Compactions, Compacted, Busy, Routed    int
	Published, Delivered, Repeated, Acked, Expired, Cancelled, Rescheduled int // of events
	// of a group; events that it was to get again; ids that were taken
	Resets, Replayed, Duplicates                                          int
	Leaders, Installs, Applied, Turns, Messages, Truncations, MemoryLooks int
	Splits, Merges, Halved, Moves, Destroyed                              int
	Removals                                                              int // during which the node is to die
	// of the members of ranges, and of the cluster
	Changes, Removed int
	// changes of a policy that keep replicas in a region
	Confined int
	// of chains; those that came amid writes; reads that replicas served by themselves; replicas
	// whose chain lost all others at once
	Records, Amid, Clean, Alone int
	// events that were cancelled in dead letters
	Withdrawn int
	// Unblocked counts the dead letters that blocked their keys, and were retried or purged.
	Unblocked int
	Late      int // workers
	// reads that allowed that something is missing
	Lax       int
	Switches  int // changes of a range's protocol
	Finalized int // upgrades
	Suspended int // machines whose clocks stood still
	Collected int // batches of old versions
	// those that were judged; those whose nodes died before they were read
	Backups, BackupsLost int
	Restores             int // of backups, into clusters of their own
	// transactions over several ranges; those that came too late
	Transferred, Conflicts int
	// events that transactions cancelled or moved
	Altered int
	Dropped int // keyspaces and topics amid transactions
	// guards of events that were decided; those that did not hold; faults just before
	Guards, Skipped, AmidDecisions int
	// guards whose keyspace was deleted before they were decided
	GuardsOfGone int
	// changes and partial updates that watches received; progress reports; watches that failed
	Watched, Fragments, Progress, WatchesCompacted int
	// key leases; puts that attached a key; those whose lease was in another range
	Leases, Attached, AttachedApart int
	// jobs that workers started; those that ran through a change of leader or a split; confirmed
	// extensions; jobs that were cancelled while they ran; events of dead workers that came back
	Jobs, JobsKept, Extensions, JobsCancelled, Orphans int
	JobsSuperseded                                     int // replaced jobs that failed, and were not retried
	JobsAtLimit                                        int // jobs that took the last slot of a limited group
	Workflows, Suspensions, Cleanups                   int
	WorkflowRestarts, Rewinds, SignalRestarts          int // those that took effect
	Stops, Drains                                      int // of nodes, both planned
}

// replaced returns how many nodes were replaced: some lost their disks, others left the cluster.
func (c *Counts) replaced() int { return c.DisksLost + c.Removed }

// String tells how much the cluster changed.
func (c *Counts) String() string {
	return fmt.Sprintf(
		"%d splits, %d changes of members, %d of them of chains and %d of these amid writes, %d nodes replaced",
		c.Splits, c.Changes, c.Records, c.Amid, c.replaced())
}

// add adds the counts of another run.
func (c *Counts) add(d *Counts) {
	to, from := reflect.ValueOf(c).Elem(), reflect.ValueOf(d).Elem()
	for i := range to.NumField() {
		to.Field(i).SetInt(to.Field(i).Int() + from.Field(i).Int())
	}
}

// Result is the result of a run.
type Result struct {
	Violations []string
	Tail       []string // last lines of the trace
	Hash       uint64   // hash of the whole trace
	Counts     Counts
	Virtual    time.Duration
}

// startMS is the true time at the start of a run.
const startMS = 1_800_000_000_000

// newWorld returns a cluster that has not started.
func newWorld(cfg Config) *World {
	if cfg.Faults == 0 {
		cfg.Faults = 30 * time.Second
	}
	cfg.Grow = cfg.Grow ||
		cfg.Seed%6 == 0 && cfg.Nodes == 0 && !cfg.Small && !cfg.LoseDisks && cfg.Mutation == nil && cfg.Jobs == 0
	cfg.Protocol = protocolOf(&cfg)
	cfg.chooseLevel()
	cfg.KeysOnly = cfg.KeysOnly || cfg.Merges && !cfg.Transfers && !cfg.Backups
	w := &World{
		cfg: cfg,
		rng: rand.New(rand.NewPCG(cfg.Seed, 1)),
		now: clock.NewManual(startMS),

		absorbed: make(map[base.RangeID]base.RangeDescriptor),
	}
	w.trace = trace{hash: fnv.New64a(), to: cfg.Trace}
	w.rec = lincheck.NewRecorder(func() time.Duration { return time.Duration(w.now.Mono()) })
	w.watch.init(w)
	w.load.init(w)
	w.buildNetwork()
	w.installs = make(map[string]int)
	w.keepEntries = 4 << w.rng.IntN(5)
	w.flushEvery = w.between(100*time.Millisecond, 8*time.Second)
	w.limits = store.Limits{
		Mailbox: 64 << w.rng.IntN(6), MaxQueued: 2 << w.rng.IntN(10),
		VersionCacheBytes: [...]int{0, 64 << 10, 1 << 20}[w.flushEvery.Milliseconds()%3],
	}
	w.raft = raft.Options{
		CacheBytes: 256 << w.rng.IntN(10), MaxMessageBytes: 512 << w.rng.IntN(8),
		MaxInflightMessages: 2 << w.rng.IntN(8),
	}
	w.unsaved = 1024 << w.rng.IntN(8)
	if cfg.Transfers || cfg.Leases {
		// outcomes of transactions share commands, and there is no room for these beside a stream
		// of small ones
		w.unsaved = max(w.unsaved, 16<<10)
		// Each of dozens of transactions asks several ranges, and begins anew if one has no room.
		// With room for two, hardly any is ever done.
		w.limits.MaxQueued = max(w.limits.MaxQueued, 64)
	}
	random := w.flushEvery.Milliseconds()
	w.collect = store.Collect{
		Interval: time.Duration(1+random%1999) * time.Millisecond, MinBytes: 1, VersionsPerStep: int(1 + random%17),
		PieceBytes: 1 << (random % 12),
	}
	own := rand.New(rand.NewPCG(cfg.Seed, 2))
	if w.forgets = cfg.Mutation.compacts() ||
		own.IntN(4) == 0 && !cfg.Small && cfg.Mutation == nil; w.forgets && own.IntN(2) == 0 {
		w.keepEntries = 1024 // a replica that lags catches up without a snapshot
	}
	w.updates = cfg.Mutation.updating() || cfg.Mutation == nil && cfg.Seed%3 == 1 && !cfg.Small
	if cfg.Small {
		w.keepEntries, w.flushEvery = 4, 100*time.Millisecond
		w.limits = store.Limits{Mailbox: 1024, MaxQueued: 256, VersionCacheBytes: 64 << 10}
		w.raft = raft.Options{CacheBytes: 4096, MaxMessageBytes: 8192, MaxInflightMessages: 16}
		w.unsaved = 65536
	}
	if cfg.Liveness {
		w.limits, w.unsaved = store.Limits{}, 1<<20
		w.raft = raft.Options{}
	}
	n := [...]int{1, 3, 3, 3, 5, 5}[w.rng.IntN(6)]
	if cfg.Nodes != 0 {
		n = cfg.Nodes
	}
	if cfg.Grow {
		n = 5
	}
	for i := range n {
		w.nodes = append(w.nodes, newNode(w, base.NodeID(i+1)))
	}
	if w.ranges = layout(n); w.chained() {
		allocator.Replicating(base.ProtocolChain, w.ranges[1:]) // the system range never is one
	}
	return w
}

// Run simulates one seed. The caller must first make crypto/rand depend on the seed, with
// testing/cryptotest.
func Run(cfg Config) Result {
	return run(cfg, func(w *World) {
		nemesis := &nemesis{w: w}
		nemesis.start()
		w.runFor(cfg.faults())
		nemesis.stop()
	})
}

// run simulates a cluster under load while harm causes faults, and then checks everything.
func run(cfg Config, harm func(*World)) (res Result) {
	w := newWorld(cfg)
	defer cfg.Mutation.on()()
	defer w.shorten()()
	defer func() {
		if r := recover(); r != nil {
			w.violated("panic: %v\n%s", r, stack())
		}
		res = Result{
			Violations: w.broken, Tail: w.trace.tail(), Hash: w.trace.hash.Sum64(), Counts: w.count,
			Virtual: time.Duration(w.now.Mono()) - time.Second,
		}
	}()
	w.start()
	w.load.start(w)
	w.lookAtMemory()
	harm(w)
	w.settle()
	w.check()
	return res
}

// shorten cuts the times for which requests may be repeated and all versions are kept, if clients
// compact nearly all history. It returns a function that restores them.
func (w *World) shorten() func() {
	window, kept := command.RequestWindow, command.HistoryKept
	if w.forgets {
		command.RequestWindow, command.HistoryKept = 2500*time.Millisecond, 3*time.Second
	}
	return func() { command.RequestWindow, command.HistoryKept = window, kept }
}

func (c *Config) faults() time.Duration {
	if c.Faults == 0 {
		return 30 * time.Second
	}
	return c.Faults
}

// start starts all nodes and creates their replicas.
func (w *World) start() {
	for _, n := range w.nodes {
		n.start()
	}
	for _, d := range w.ranges {
		for _, n := range w.nodes {
			if _, ok := d.ReplicaOn(n.id); ok {
				n.enter(func() {
					if err := n.store.CreateReplica(d, base.MaxTimestamp); err != nil {
						w.violated("node %d cannot create range %d: %v", n.id, d.Range, err)
					}
				})
			}
		}
	}
}

// violated records a violation, which ends the run.
func (w *World) violated(format string, args ...any) {
	s := fmt.Sprintf(format, args...)
	w.tracef("VIOLATION %s", s)
	w.broken = append(w.broken, s)
}

// mono returns true time since one second before the start of the run.
func (w *World) mono() clock.Mono { return w.now.Mono() }

// trueMS returns true time in milliseconds since 1970.
func (w *World) trueMS() int64 { return w.now.WallMS() }

// timer is a function with the true time at which it runs.
type timer struct {
	at  clock.Mono
	seq uint64
	f   func()
}

// after runs f after d.
func (w *World) after(d time.Duration, f func()) { w.at(w.mono().Add(d), f) }

func (w *World) at(at clock.Mono, f func()) {
	w.seq++
	heap.Push(&w.timers, timer{at: max(at, w.mono()), seq: w.seq, f: f})
}

// runFor lets d pass, or less if there is a violation.
func (w *World) runFor(d time.Duration) { w.runUntil(w.mono().Add(d), func() bool { return false }) }

// runUntil lets time pass until end, until done returns true, or until there is a violation.
func (w *World) runUntil(end clock.Mono, done func() bool) {
	for len(w.broken) == 0 && !done() {
		if !w.step(end) {
			if d := end.Sub(w.mono()); d > 0 {
				w.now.Advance(d)
			}
			return
		}
	}
}

// step does whatever happens next, up to end. It returns false if there is nothing. At the same
// instant, messages come before timers, and replication before calls.
func (w *World) step(end clock.Mono) bool {
	at, what := end+1, 0
	if len(w.timers) > 0 && w.timers[0].at < at {
		at, what = w.timers[0].at, 1
	}
	if t, ok := w.calls.Next(); ok && t <= at {
		at, what = t, 2
	}
	if t, ok := w.repl.Next(); ok && t <= at {
		at, what = t, 3
	}
	if at > end {
		return false
	}
	w.busy(at)
	switch what {
	case 1:
		t := heap.Pop(&w.timers).(timer)
		if d := t.at.Sub(w.mono()); d > 0 {
			w.now.Advance(d)
		}
		t.f()
	case 2:
		w.calls.Step()
	case 3:
		w.repl.Step()
	}
	return true
}

// busy reports a violation if a second of true time has too many steps. Then the cluster does
// not just have much load but keeps itself busy.
func (w *World) busy(at clock.Mono) {
	most := 60_000
	if w.cfg.Transfers || w.cfg.Workflows || w.cfg.Watches || w.cfg.Leases {
		most *= 3 // each transaction takes many messages, and so does each change that watches span
	}
	if second := at / clock.Mono(time.Second); second != w.second {
		w.second, w.steps = second, 0
	}
	if w.steps++; w.steps == most {
		w.violated("storm: %d steps within a second", most)
	}
}

// between returns a random duration in [lo, hi).
func (w *World) between(lo, hi time.Duration) time.Duration {
	return lo + time.Duration(w.rng.Int64N(int64(hi-lo)))
}

func (w *World) chance(p float64) bool { return w.rng.Float64() < p }

// node returns the node with an id.
func (w *World) node(id base.NodeID) *node { return w.nodes[id-1] }

// anyNode returns a random node. It prefers nodes that are up.
func (w *World) anyNode() *node {
	first := w.rng.IntN(len(w.nodes))
	for i := range w.nodes {
		if n := w.nodes[(first+i)%len(w.nodes)]; n.up {
			return n
		}
	}
	return w.nodes[first]
}

type timerHeap []timer

func (h timerHeap) Len() int      { return len(h) }
func (h timerHeap) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h timerHeap) Less(i, j int) bool {
	if h[i].at != h[j].at {
		return h[i].at < h[j].at
	}
	return h[i].seq < h[j].seq
}
func (h *timerHeap) Push(x any) { *h = append(*h, x.(timer)) }
func (h *timerHeap) Pop() any {
	old := *h
	t := old[len(old)-1]
	old[len(old)-1] = timer{}
	*h = old[:len(old)-1]
	return t
}
