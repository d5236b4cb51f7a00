package simtest

import (
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/liveness"
	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/cluster/placement"
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/relay"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/route/txn"
	"github.com/almanacdb/almanac/internal/route/watch"
	"github.com/almanacdb/almanac/internal/server/logging"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/raft"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// These are the timings of every simulated cluster.
const (
	tick          = 50 * time.Millisecond
	electionTicks = 10
	ackTimeout    = 2 * time.Second
	sessionSilent = 3 * time.Second
	handOutShare  = 30 * 256 // bytes of a node for events that members have: 30, so that they are often used up
	recentShare   = 64 << 10 // bytes of recent log entries of all ranges of a node
)

// node is a simulated machine. Its disks and its clock last, and its process starts and ends.
type node struct {
	w        *World
	id       base.NodeID
	instance base.InstanceID // rises when the disks are lost
	clock    nodeClock
	log      *memengine.Engine // the disks
	state    *memengine.Engine
	corrupt  bool // the state store needs a repair

	up      bool
	leaves  bool // a user wants it removed
	closed  bool // it is shutting down, and accepts no more clients
	left    bool // it is no member of the cluster any more, or dead for good
	life    int  // number of starts
	inside  bool
	paused  bool
	inbox   []func()      // calls that arrived while the process was paused
	slow    time.Duration // more for each commit of the log
	late    time.Duration // more before each turn of a worker
	store   *store.Store
	peers   *rpc.Peers
	router  *router.Router
	txns    *txn.Transactions
	watches *watch.Hub
	works   []*waiting
	logs    *logstore.Store
	workers []worker
	commit  clock.Mono // true time of the committer's next commit; 0 if there is none
	net     *port
	relay   *relay.Relay
	blocked bool // the workers hang in the state store

	placement *placement.Placement // nil: this run has none
	reporter  *liveness.Reporter
	placedBy  base.NodeID // the node that answered the last heartbeat, or was named instead; 0: unknown
	placing   bool        // placement will soon take a turn
	reported  uint64      // number of the last report to placement

	armed   int           // the process dies after this many points; 0 means never
	armedAt string        // only points whose name begins with this count
	survive func(int) int // how many unsynced commits of the log survive a death; see memengine.Engine
	passed  *[]string     // if set, collects the names of the points that the process passes
	failAt  string        // disk step that fails next, once; "any" for any, "" for none
	failed  bool          // a disk failed in this life in a step after which the node must stop
	dying   bool          // the store said that it cannot continue
	seen    map[base.RangeID]*progress

	chainsAtStop []base.RangeID // the topic's chains on the node when it last began to stop
}

// worker says when one of the store's workers has its next turn.
type worker struct {
	due   clock.Mono // true time; 0 if there is none
	again bool
}

// died is the panic that ends a process that loses power.
type died struct{ node base.NodeID }

func newNode(w *World, id base.NodeID) *node {
	n := &node{w: w, id: id, clock: nodeClock{w: w}, survive: none}
	// Honest clocks are wrong by up to honestOffset and drift by up to 200 ppm.
	n.clock.offset = w.between(-honestOffset, honestOffset)
	n.clock.ppm = w.rng.Int64N(401) - 200
	n.freshDisks()
	return n
}

// diskStep returns the function that decides whether a step of an engine fails.
func (n *node) diskStep(disk string) func(memengine.Op) error {
	return func(op memengine.Op) error {
		step := disk + " " + string(op)
		n.point(step)
		if !n.inside || n.failAt == "" || n.failAt != step && n.failAt != "any" {
			return nil
		}
		n.failAt = ""
		n.w.tracef("node %d: its %s disk fails at %s", n.id, disk, op)
		switch op {
		case memengine.OpSync:
			n.w.count.SyncErrors++
		case memengine.OpStage: // part of a snapshot, which the sender repeats
			n.w.count.DiskErrors++
			return errDisk
		}
		n.w.count.DiskErrors++
		n.failed = true
		if op == memengine.OpFlush && n.store != nil {
			n.fatal(errDisk) // as Pebble does, whoever wanted the flush
		}
		return errDisk
	}
}

var errDisk = errors.New("the simulated disk fails")

// point is a place where the process may die.
func (n *node) point(where string) {
	if !n.inside {
		return
	}
	if n.passed != nil {
		*n.passed = append(*n.passed, where)
	}
	if n.armed == 0 || !strings.HasPrefix(where, n.armedAt) {
		return
	}
	if n.armed--; n.armed == 0 {
		n.w.count.PointCrashes++
		n.w.tracef("node %d dies at %s", n.id, where)
		panic(died{n.id})
	}
}

// start starts the process with the data on its disks.
func (n *node) start() {
	if n.up || n.left {
		return
	}
	n.life++
	n.w.tracef("node %d starts, life %d", n.id, n.life)
	n.clock.boot()
	n.up, n.paused, n.slow, n.late, n.failed, n.dying = true, false, 0, 0, false, false
	n.inbox, n.store, n.workers, n.commit, n.closed = nil, nil, nil, 0, false
	n.seen = make(map[base.RangeID]*progress)
	n.net = n.w.attach(n)
	n.enter(func() {
		if err := n.open(); err != nil {
			n.fatal(err)
		}
	})
	if !n.up {
		return
	}
	if n.life > 1 {
		n.w.count.Restarts++
	}
	n.every(50*time.Millisecond, func() { n.peers.Expire() })
	n.every(time.Second, func() { n.store.WatchDisk() })
	n.startPlacement()
	n.flushLater()
}

func (n *node) open() error {
	logs, err := logstore.Open(n.w.cfg.Mutation.logEngine(n))
	if err != nil {
		return err
	}
	if err := n.repair(logs); err != nil {
		return err
	}
	n.logs = logs
	recent := admission.NewPool(recentShare)
	n.relay = n.newRelay()
	n.peers = rpc.New(rpc.Options{Node: n.id, Clock: &n.clock, Transport: n.relay})
	st, err := store.Open(store.Options{
		Machines: store.Machines{base.ProtocolRaft: func(s replication.Start) (replica.Machine, error) {
			o := n.w.raft
			o.Start, o.Logger, o.Cache = s, n.w.logger(n.id), recent
			o.LeaderLease = n.w.leasing() == leasesForAll
			return raft.New(o)
		}, base.ProtocolChain: n.w.chain},
		Node: n.id, Instance: n.instance, Clock: &n.clock, Steady: n.steady(), Peers: n.peers,
		Tick: cmp.Or(n.w.cfg.Tick, tick), ElectionTicks: electionTicks, Supervised: n.w.hasPlacement(),
		Workers: 1 + int(n.id)%2, Log: logs, Engine: n.w.cfg.Mutation.stateEngine(n), Transport: n.relay,
		Oracle:      oracle.Options{MaxClockOffsetMS: 500},
		Dispatch:    n.w.dispatchOptions(),
		Unsaved:     admission.NewPool(int64(n.w.unsaved)),
		Collect:     n.collect(),
		KeepEntries: n.w.keepEntries, Limits: n.w.limits, Logger: n.w.logger(n.id),
		Observe:     observe.Join(logging.Listener(n.w.logger(n.id))),
		SystemNodes: func() []base.NodeID { return n.w.systemNodes() },
		Recover:     func(h *base.Holder) { n.txns.Recover(h) },
		Decide:      func(r base.RangeID) { n.txns.Decide(r) },
		ReleaseKeys: func(lease []byte) { n.txns.ReleaseKeys(lease) },
		After:       n.after,
		Fatal:       n.fatal,
	})
	if err != nil {
		return err
	}
	n.store = st
	n.router = n.newRouter()
	n.txns = txn.New(txn.Options{
		Router: n.router, Store: n.store, Peers: n.peers, Number: n.w.rng.Uint64, Waiting: n.work,
		MaxListedKeys: int64(n.id % 2), // every other node deletes with span locks
	})
	if n.w.cfg.Watches || n.w.cfg.Leases { // small limits make watches fall behind and revisions take fragments
		n.watches = watch.New(watch.Options{
			Router: n.router, Store: n.store, MaxUnsentBytes: 200 << n.w.rng.IntN(8),
			Unsent: admission.NewPool(2000 << n.w.rng.IntN(8)),
		})
	}
	n.workers = make([]worker, len(st.Workers()))
	if n.openPlacement(); n.placement == nil {
		learn := func() { n.store.Learn(store.Cluster{Level: command.Level}) } // placement would say so
		learn()
		n.every(time.Second, learn)
	}
	return nil
}

// collect says how the process collects old versions. If there are many, each life has a pace of
// its own, so that replicas differ in what they have.
func (n *node) collect() store.Collect {
	if !n.w.forgets {
		return n.w.collect
	}
	own := rand.New(rand.NewPCG(n.w.cfg.Seed, uint64(n.life)<<8|uint64(n.id)))
	return store.Collect{
		Interval: time.Millisecond << own.IntN(12), MinBytes: 1, VersionsPerStep: 1 << own.IntN(6),
		PieceBytes: 1 << own.IntN(12),
		Pause:      time.Millisecond << own.IntN(8),
	}
}

// after runs f at once, or later if the process still runs then.
func (n *node) after(d time.Duration, f func()) {
	if d <= 0 {
		f()
		return
	}
	life := n.life
	n.w.after(d, func() {
		if n.life == life {
			n.enter(f)
		}
	})
}

// fatal is called when the store says that it cannot continue. That is a violation unless a
// disk has failed (S6). The process ends a moment later, and its other parts run until then.
func (n *node) fatal(err error) {
	if !n.failed && !errors.Is(err, errDisk) { // a disk that fails to stage a file need not stop the node, but may
		n.w.violated("node %d calls itself broken: %v", n.id, err)
	}
	if n.store == nil || !n.failed {
		panic(died{n.id})
	}
	if n.dying {
		return
	}
	n.w.tracef("node %d stops: %v", n.id, err)
	n.dying = true
	life := n.life
	n.w.after(n.w.between(time.Microsecond, 30*time.Millisecond), func() {
		if n.up && n.life == life {
			n.crash(n.w.partly)
			n.restartLater()
		}
	})
}

// enter runs code of the node's process. The process may die while it runs.
func (n *node) enter(f func()) {
	if !n.up {
		return
	}
	if n.inside {
		panic("the simulator entered a node twice")
	}
	n.inside = true
	defer func() {
		n.inside = false
		if r := recover(); r != nil {
			if d, ok := r.(died); !ok || d.node != n.id {
				panic(r)
			}
			n.crash(n.survive)
			n.restartLater()
		}
	}()
	f()
	if n.failed && !n.dying {
		n.w.violated("S6: node %d goes on although its disk failed", n.id)
	}
	n.reschedule()
}

// deliver runs f in the process, now or after a pause.
func (n *node) deliver(f func()) {
	if n.paused {
		n.inbox = append(n.inbox, f)
		return
	}
	n.enter(f)
}

// dropInbox removes the last call of deliver if it waits for the end of a pause.
func (n *node) dropInbox() {
	if k := len(n.inbox); n.paused && k > 0 {
		n.inbox = n.inbox[:k-1]
	}
}

// receive implements transport.Handler for the networks.
func (n *node) receive(from base.NodeID, msgs []wire.Message) {
	msgs = n.w.cfg.Mutation.received(n, msgs)
	n.w.spring(n, from, msgs)
	n.deliver(func() { n.relay.Receive(from, msgs) })
}

// every runs f in the process repeatedly, while the process lives and is not paused.
func (n *node) every(d time.Duration, f func()) {
	life := n.life
	n.w.after(d, func() {
		if n.life != life || !n.up {
			return
		}
		if !n.paused {
			n.enter(f)
		}
		if n.life == life && n.up {
			n.every(d, f)
		}
	})
}

// flushLater flushes the state store from time to time, as its size and age would.
func (n *node) flushLater() {
	life := n.life
	n.w.after(n.w.between(n.w.flushEvery/10, 2*n.w.flushEvery), func() {
		if n.life != life || !n.up {
			return
		}
		n.enter(func() {
			if err := n.state.Flush(); err != nil {
				n.fatal(err)
			}
		})
		if n.life == life && n.up {
			n.flushLater()
		}
	})
}

// reschedule schedules what the process wants to do next.
func (n *node) reschedule() {
	n.scheduleCommit()
	n.schedulePlacement()
	for i := range n.workers {
		k, wk := &n.workers[i], n.store.Workers()[i]
		if n.blocked {
			continue
		}
		var at clock.Mono
		if k.again || wk.Pending() {
			at = n.w.mono().Add(n.turnDelay())
		} else {
			at = n.clock.trueTime(wk.NextWake())
			at = max(at, n.w.mono().Add(time.Microsecond))
		}
		if k.due != 0 && k.due <= at {
			continue
		}
		k.due = at
		life := n.life
		n.w.at(at, func() {
			if n.life == life && n.up && n.workers[i].due == at {
				n.workers[i].due = 0
				n.turn(i)
			}
		})
	}
}

// turnDelay returns how long mail waits for a turn, because the previous turn is running.
func (n *node) turnDelay() time.Duration {
	return n.w.between(10*time.Microsecond, 200*time.Microsecond) + n.late
}

// scheduleCommit schedules a commit if something waits for the committer and no commit is
// running.
func (n *node) scheduleCommit() {
	if n.store == nil || n.commit != 0 || !n.store.Committer().Pending() {
		return
	}
	at, life := n.w.mono().Add(n.w.between(20*time.Microsecond, time.Millisecond)+n.slow), n.life
	n.commit = at
	n.store.Committer().Take()
	n.w.at(at, func() {
		if n.life != life || !n.up || n.commit != at {
			return
		}
		n.commit = 0
		if n.paused {
			return // resume schedules again
		}
		n.enter(func() {
			n.point("commit")
			n.store.Committer().Commit()
			n.point("committed")
		})
	})
}

func (n *node) turn(i int) {
	if n.paused || n.blocked {
		return // resume schedules again
	}
	n.w.count.Turns++
	n.enter(func() { n.workers[i].again = n.store.Workers()[i].Iterate() })
	if n.up {
		n.w.watch.turned(n)
	}
}

// pause stops the process for a while. Messages still arrive, and the process handles them all
// at once when it continues.
func (n *node) pause(d time.Duration) {
	if !n.up || n.paused {
		return
	}
	n.w.count.Pauses++
	n.w.tracef("node %d pauses for %v", n.id, d)
	n.paused = true
	life := n.life
	n.w.after(d, func() {
		if n.life == life {
			n.resume()
		}
	})
}

func (n *node) resume() {
	if !n.up || !n.paused {
		return
	}
	n.w.tracef("node %d resumes", n.id)
	n.paused = false
	n.clock.run()
	inbox := n.inbox
	n.inbox = nil
	for _, f := range inbox {
		n.enter(f)
	}
	for i := range n.workers {
		n.workers[i].due = 0
	}
	n.commit, n.placing = 0, false
	n.enter(func() {})
}

// crash ends the process and loses data that is not durable. survive returns how many unsynced
// commits of the log's disk are there afterwards; see none, all and partly.
func (n *node) crash(survive func(int) int) {
	if !n.up {
		return
	}
	n.w.tracef("node %d is down", n.id)
	n.w.count.Crashes++
	if !n.closed {
		n.w.load.jobs.crashes = append(n.w.load.jobs.crashes, n.w.mono())
	}
	n.up, n.armed, n.armedAt, n.failAt = false, 0, "", ""
	n.w.detach(n)
	for _, s := range n.works {
		s.stop()
	}
	n.works = nil
	n.log = n.log.Crash(survive)
	n.state = n.state.Crash(nil)
	n.store, n.workers, n.inbox = nil, nil, nil
	n.w.peerGone(n)
	for _, peer := range n.w.nodes { // calls that it got and did not answer
		if peer != n {
			n.w.peerLost(peer.id, n.id)
		}
	}
}

// After a power cut, none or some of the unsynced commits are there. After a kill, all of them
// are.
func none(int) int                { return 0 }
func all(k int) int               { return k }
func (w *World) partly(k int) int { return w.rng.IntN(k + 1) }

// restartLater starts the process again after a while. Sometimes it dies again while it starts.
func (n *node) restartLater() {
	if n.w.manual {
		return
	}
	n.w.after(n.w.between(50*time.Millisecond, 4*time.Second), func() {
		if !n.up && n.w.harm && n.w.chance(0.1) {
			n.armed, n.survive = 1+n.w.rng.IntN(25), n.w.partly
			n.w.count.RecoveryCrashes++
		}
		n.start()
	})
}

func (n *node) String() string { return fmt.Sprintf("node %d", n.id) }

// honestOffset is how far honest wall clocks may be off.
const honestOffset = 100 * time.Millisecond

// nodeClock is the clock of a machine. Its monotonic time starts at each boot and drifts. Its
// wall time is wrong by an offset.
type nodeClock struct {
	w      *World
	offset time.Duration // error of an honest clock
	step   time.Duration // additional error while the clock is wrong
	ppm    int64         // drift of monotonic time
	bootAt clock.Mono    // true time of the boot
	origin clock.Mono    // monotonic time at the boot

	stoppedAt clock.Mono // true time at which the clock stopped; 0 if it runs
	missed    clock.Mono // sum of all earlier stops
	both      bool       // wall time stops too
	leaps     *clock.Leaps
}

// stop stops monotonic time.
func (c *nodeClock) stop() {
	if c.stoppedAt == 0 {
		c.stoppedAt = c.w.mono()
	}
}

// run lets the clock continue.
func (c *nodeClock) run() {
	if c.stoppedAt != 0 {
		c.missed += c.w.mono() - c.stoppedAt
		c.stoppedAt = 0
	}
}

func (c *nodeClock) boot() {
	c.bootAt, c.stoppedAt, c.missed, c.leaps = c.w.mono(), 0, 0, new(clock.Leaps)
	c.origin = clock.Mono(c.w.between(time.Second, time.Hour))
}

// Mono implements clock.Clock.
func (c *nodeClock) Mono() clock.Mono {
	t := c.w.mono()
	now := c.monoAt(t)
	c.leaps.Compare(time.Duration(t-now)+c.wrong(), now)
	return now
}

// wrong returns how far wall time is ahead of true time.
func (c *nodeClock) wrong() time.Duration {
	wrong := c.offset + c.step
	if c.both && c.stoppedAt != 0 {
		wrong -= c.w.mono().Sub(c.stoppedAt)
	}
	return wrong
}

// Coarse implements clock.Clock.
func (c *nodeClock) Coarse() clock.Mono { return c.Mono() }

func (c *nodeClock) monoAt(t clock.Mono) clock.Mono {
	if c.stoppedAt != 0 {
		t = c.stoppedAt
	}
	d := int64(t - c.missed - c.bootAt)
	return c.origin + clock.Mono(d+d*c.ppm/1_000_000)
}

// trueTime returns the true time at which Mono reaches m.
func (c *nodeClock) trueTime(m clock.Mono) clock.Mono {
	d := int64(m - c.origin)
	if d <= 0 {
		return c.bootAt
	}
	if d > int64(24*time.Hour) || c.stoppedAt != 0 {
		return c.w.mono().Add(time.Second)
	}
	t := c.bootAt + c.missed + clock.Mono(d-d*c.ppm/1_000_000)
	for c.monoAt(t) < m {
		t += m - c.monoAt(t)
	}
	return t
}

// WallMS implements clock.Clock.
func (c *nodeClock) WallMS() int64 {
	return c.w.trueMS() + c.wrong().Milliseconds()
}
