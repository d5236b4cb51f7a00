package chain

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

const (
	testRange = base.RangeID(7)
	testTick  = 100 * time.Millisecond
)

// memLog is a log in memory.
type memLog struct {
	start   base.LogMark // the truncated place
	entries []base.Entry
}

func (l *memLog) First() uint64 { return l.start.Index + 1 }
func (l *memLog) Last() uint64  { return l.start.Index + uint64(len(l.entries)) }

func (l *memLog) Term(i uint64) (uint64, error) {
	switch {
	case i == l.start.Index:
		return l.start.Term, nil
	case i < l.start.Index || i > l.Last():
		return 0, fmt.Errorf("no term at %d in [%d, %d]", i, l.start.Index, l.Last())
	}
	return l.entries[i-l.First()].Term, nil
}

func (l *memLog) Entries(lo, hi uint64, maxBytes int) ([]base.Entry, error) {
	if lo < l.First() || hi > l.Last()+1 || lo >= hi {
		return nil, fmt.Errorf("no entries [%d, %d) in [%d, %d]", lo, hi, l.First(), l.Last())
	}
	out, size := l.entries[lo-l.First():hi-l.First()], 0
	for i := range out {
		if size += out[i].Size(); size > maxBytes && i > 0 {
			return slices.Clone(out[:i]), nil
		}
	}
	return slices.Clone(out), nil
}

// save does what the host's store does with a Ready.
func (l *memLog) save(rd *replication.Ready) {
	if rd.Snapshot != nil {
		*l = memLog{start: rd.Snapshot.Mark}
	}
	if len(rd.Entries) == 0 {
		return
	}
	n := rd.Entries[0].Index - l.First()
	if n > uint64(len(l.entries)) {
		panic(violation(fmt.Sprintf("entry %d is saved behind %d", rd.Entries[0].Index, l.Last())))
	}
	l.entries = append(l.entries[:n:n], rd.Entries...)
}

func (l *memLog) truncate(i uint64) {
	if i <= l.start.Index || i > l.Last() {
		return
	}
	t, _ := l.Term(i)
	l.entries, l.start = l.entries[i-l.start.Index:], base.LogMark{Index: i, Term: t}
}

// peer is a replica with its host.
type peer struct {
	id      base.ReplicaID
	machine *Machine // nil while it is down
	life    int

	log   memLog // as its machine sees it
	disk  memLog // as a crash leaves it
	hard  replication.HardState
	saves []replication.Ready // under way
	done  int                 // so many of them are durable, and the machine does not know

	behind  []base.Entry // committed and not applied yet
	applied uint64
	flushed uint64 // a crash leaves so much of it

	shown replication.Status // as of the last turn
	// fencing is the epoch at which placement's term fencedBy wants the replica to be fenced; 0:
	// none.
	fencing  uint64
	fencedBy int

	agreed uint64                // up to here its commits were compared with the others'
	mine   map[base.LogMark]bool // proposed in this life
	asks   []question            // that wait here
}

// message is anything on its way.
type message struct {
	replication.Message
	do func() // what it does if it is none of a replica to another one
}

// read is a linearizable read.
type read struct {
	at    *peer
	life  int
	floor uint64 // what was seen before it began
	stamp bool   // by way of the head, as reads at a timestamp go
	index uint64 // to be applied first
}

// question is a read's, to the tail or the head.
type question struct {
	*read
	since clock.Mono // when it came
	last  uint64     // the head's last index then
	term  uint64     // the head's
}

// violation is a panic with what a world found wrong.
type violation string

// world is a chain under a random schedule, with placement.
type world struct {
	onlyUrgent bool // all other messages are lost

	rng   *rand.Rand
	now   clock.Mono
	peers []*peer
	net   []message
	calm  bool // records are rare
	tamed bool // no more faults, but for links that are cut
	trace func(string, ...any)
	// options changes those of replicas that start.
	options func(*Options)
	// garble changes messages on their way.
	garble func(*replication.Message)

	placement
	records []replication.Configuration   // all that were written, by epoch from firstEpoch on
	leases  map[base.ReplicaID]clock.Mono // that nodes hold, by when the report was sent; 0: none
	stops   base.ReplicaID                // its node ends soon; 0: none does
	cut     map[base.ReplicaID]bool       // placement does not hear them, nor they placement
	apart   map[[2]base.ReplicaID]bool    // messages of the first never reach the second

	committed []base.Entry // by index, from firstIndex+1 on
	floor     uint64       // the highest index that anyone was shown
	reads     []*read      // that know their index
	count     counts
}

// counts says what happened in schedules. Records are dirty if some replica had entries that it had
// not applied.
type counts struct{ records, dirty, commits, clean, asked, stamped, snapshots int }

const (
	firstIndex = 10 // where all logs begin
	firstTerm  = 5
	firstEpoch = 6
)

func (w *world) fail(f string, a ...any) { panic(violation(fmt.Sprintf(f, a...))) }

// newWorld returns a chain of three, and replicas up to n that are blank.
func newWorld(seed uint64, n int) *world {
	w := &world{
		rng: rand.New(rand.NewPCG(seed, 7)), now: clock.Mono(time.Hour), trace: func(string, ...any) {},
		cut: make(map[base.ReplicaID]bool), apart: make(map[[2]base.ReplicaID]bool),
		leases: make(map[base.ReplicaID]clock.Mono),
	}
	w.calm = w.rng.IntN(2) == 0
	c := replication.Configuration{Epoch: firstEpoch, Term: firstEpoch}
	for i := range n {
		p := &peer{id: base.ReplicaID(i + 1)}
		r := base.ReplicaDescriptor{Replica: p.id, Node: node(p.id), Role: base.RoleOut}
		if i < 3 {
			r.Role = base.RoleServing
			p.disk.start = base.LogMark{Index: firstIndex, Term: firstTerm}
			p.applied, p.flushed = firstIndex, firstIndex
		}
		c.Members = append(c.Members, r)
		w.peers = append(w.peers, p)
	}
	w.records = []replication.Configuration{c}
	w.elect()
	for _, p := range w.peers {
		w.start(p)
	}
	return w
}

func node(id base.ReplicaID) base.NodeID { return base.NodeID(id) + 100 }

func (w *world) peer(id base.ReplicaID) *peer { return w.peers[id-1] }

func (w *world) latest() *replication.Configuration { return &w.records[len(w.records)-1] }

// configAt returns the configuration of the last such entry up to an index.
func (w *world) configAt(index uint64) (c replication.Configuration) {
	for i := index; i > firstIndex; i-- {
		if e := &w.committed[i-firstIndex-1]; e.Type == base.EntryConfiguration {
			if err := c.Decode(e.Data); err != nil {
				panic(err)
			}
			return c
		}
	}
	return c
}

func (w *world) start(p *peer) {
	p.log = memLog{start: p.disk.start, entries: slices.Clone(p.disk.entries)}
	hard := p.hard
	if hard.Term != 0 {
		hard.Commit = max(p.applied, min(hard.Commit, p.log.Last()))
	}
	o := Options{
		Start: replication.Start{
			Range: testRange, Replica: p.id, Config: w.configAt(p.applied), HardState: hard, Applied: p.applied,
			Log: &p.log, Tick: testTick, ElectionTicks: 10, Started: w.now,
			Flow: fixedFlow(func() bool { return !w.tamed && w.rng.IntN(2) == 0 }),
			Lease: func() (sent, until clock.Mono) {
				if sent = w.leases[p.id]; sent != 0 {
					until = sent.Add(allocator.LeaseLength * 9 / 10)
				}
				return sent, until
			},
		},
		MaxMessageBytes: 1 + w.rng.IntN(200), MaxInflightMessages: 1 + w.rng.IntN(8),
	}
	if w.options != nil {
		w.options(&o)
	}
	m, err := New(o)
	if err != nil {
		w.fail("replica %d cannot start: %v", p.id, err)
	}
	p.machine, p.mine, p.shown = m, make(map[base.LogMark]bool), m.Status()
}

func (w *world) crash(p *peer) {
	p.life++
	p.machine, p.saves, p.done, p.behind, p.asks, p.fencing = nil, nil, 0, nil, nil, 0
	if w.stops == p.id {
		w.stops = 0
	}
	p.applied = p.flushed
	if p.disk.Last() < p.applied { // it crashed between a snapshot's state and its log (S4)
		p.disk = memLog{start: base.LogMark{Index: firstIndex, Term: firstTerm}}
		if p.applied > firstIndex {
			e := &w.committed[p.applied-firstIndex-1]
			p.disk.start = base.LogMark{Index: e.Index, Term: e.Term}
		}
		p.hard.Term = max(p.hard.Term, p.disk.start.Term)
	}
	delete(w.leases, p.id)
	w.trace("%d crashes: log ends at %d, applied %d, epoch %d", p.id, p.disk.Last(), p.applied, p.hard.Term)
}

// turn is a host's turn. It applies some of what is committed.
func (w *world) turn(p *peer) {
	m := p.machine
	if rd, ok := m.Ready(w.now); ok {
		w.send(p, rd.Early)
		if s := rd.Snapshot; s != nil {
			p.applied, p.flushed, p.behind = s.Mark.Index, s.Mark.Index, nil
			w.count.snapshots++
			w.trace("%d takes a snapshot at %d", p.id, s.Mark.Index)
		}
		if rd.Save {
			p.saves = append(p.saves, rd)
		} else if len(rd.Entries)+len(rd.Late) > 0 {
			w.fail("entries or late messages without a save")
		}
		p.behind = append(p.behind, rd.Committed...)
	}
	w.agree(p)
	n := len(p.behind)
	if n > 0 && !w.tamed && w.rng.IntN(3) == 0 {
		n = w.rng.IntN(n)
	}
	w.apply(p, p.behind[:n])
	p.behind = p.behind[n:]
	if w.rng.IntN(8) == 0 {
		p.flushed = p.applied
	}
	w.answer(p)
	p.shown = m.Status()
	w.sayFenced(p)
}

// agree compares the entries that a replica takes for committed with those of the others.
func (w *world) agree(p *peer) {
	m := p.machine
	for i := max(p.agreed, m.log.before(), firstIndex) + 1; i <= m.commit; i++ {
		e := m.log.read(i-1, i, 0)[0]
		if n := int(i - firstIndex - 1); n == len(w.committed) {
			w.committed = append(w.committed, e)
			w.count.commits++
		} else if was := w.committed[n]; was.Term != e.Term ||
			was.Type != e.Type || string(was.Data) != string(e.Data) {
			w.fail("replica %d commits %v where %v is committed", p.id, e, was)
		}
	}
	p.agreed = m.commit
}

func (w *world) apply(p *peer, list []base.Entry) {
	for _, e := range list {
		if e.Index != p.applied+1 || e.Index > p.log.Last() {
			w.fail("replica %d applies %d after %d, saved is %d", p.id, e.Index, p.applied, p.log.Last())
		}
		p.applied = e.Index
		if mark := (base.LogMark{Index: e.Index, Term: e.Term}); p.mine[mark] {
			delete(p.mine, mark)
			w.floor = max(w.floor, e.Index) // its proposer hears of it
		}
	}
	if n := len(list); n > 0 {
		p.machine.Applied(base.LogMark{Index: list[n-1].Index, Term: list[n-1].Term})
	}
}

// save goes one step on with the oldest save: the data is written and what waits for that leaves,
// or the machine is told.
func (w *world) save(p *peer) {
	if p.done < len(p.saves) && (p.done == 0 || w.rng.IntN(2) == 0) {
		rd := &p.saves[p.done]
		p.done++
		p.disk.save(rd)
		p.hard = rd.HardState
		w.send(p, rd.Late)
	} else if p.done > 0 {
		p.log.save(&p.saves[0])
		p.saves = p.saves[1:]
		p.done--
		p.machine.Saved(w.now)
	}
}

func (w *world) send(from *peer, list []replication.Outgoing) {
	for _, out := range list {
		if out.Node != node(out.Message.To) {
			w.fail("a message to replica %d goes to node %d", out.Message.To, out.Node)
		}
		if !w.apart[[2]base.ReplicaID{from.id, out.Message.To}] && (out.Urgent || !w.onlyUrgent) {
			w.post(message{Message: out.Message})
		}
	}
}

// post puts a message on the way. Messages get lost if there are many.
func (w *world) post(m message) {
	w.net = append(w.net, m)
	if len(w.net) > 24 && !w.tamed {
		w.drop(w.rng.IntN(len(w.net)))
	}
}

func (w *world) drop(i int) {
	m := w.net[i]
	w.net = slices.Delete(w.net, i, i+1)
	w.snapshotSent(&m, false)
}

// snapshotSent tells the sender of a snapshot how that ended.
func (w *world) snapshotSent(m *message, ok bool) {
	if p := w.peers[max(m.From, 1)-1]; m.Snapshot != nil && p.machine != nil {
		p.machine.Notice(w.now, replication.SnapshotSent{To: m.To, OK: ok})
	}
}

// deliver hands over one message: mostly the oldest, sometimes never, or twice.
func (w *world) deliver() {
	if len(w.net) == 0 {
		return
	}
	i := 0
	if !w.tamed && w.rng.IntN(3) == 0 {
		i = w.rng.IntN(len(w.net))
	}
	m := w.net[i]
	switch n := w.rng.IntN(20); {
	case n == 0 && !w.tamed:
		w.drop(i)
		return
	case n == 1 && !w.tamed && m.Snapshot == nil:
	default:
		w.net = slices.Delete(w.net, i, i+1)
	}
	switch {
	case m.do != nil:
		m.do()
	default:
		p := w.peer(m.To)
		w.snapshotSent(&m, p.machine != nil)
		if p.machine == nil {
			return
		}
		if w.garble != nil {
			w.garble(&m.Message)
		}
		if err := p.machine.Step(w.now, m.Message); err != nil && m.Epoch == p.machine.epoch &&
			p.machine.place.active && w.garble == nil {
			w.fail("a sound message was refused: %v", err)
		}
		if w.rng.IntN(4) > 0 {
			w.turn(p)
		}
	}
}
