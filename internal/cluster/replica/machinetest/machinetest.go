// Package machinetest is a conformance suite for replication protocols. It uses only the
// replica.Machine interface. To test a new implementation, describe it in a Protocol value and pass
// that to Run.
package machinetest

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Protocol describes the replication protocol under test.
type Protocol struct {
	New  func(replication.Start) (replica.Machine, error)
	Role base.Role // the role of every replica throughout the test
}

const (
	tick      = 10 * time.Millisecond
	baseIndex = 10 // the first entry of every log follows this index
)

// Run tests a protocol with three replicas. It injects random crashes, and loses, duplicates and
// delays messages. It then stops the faults and checks that the replicas make progress.
//
// It checks these properties:
//   - All replicas apply the same entries.
//   - Each entry has the index and term that Propose returned.
//   - A replica applies only entries that it has saved.
//   - A read sees all writes that were acknowledged before it began.
func Run(t *testing.T, p Protocol) {
	for seed := range uint64(10) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			cryptotest.SetGlobalRandom(t, seed)
			g := &group{T: t, protocol: p, rng: rand.New(rand.NewPCG(seed, 1)), proposed: make(map[base.LogMark]string)}
			g.config = replication.Configuration{Epoch: 5}
			for id := base.ReplicaID(1); id <= 3; id++ {
				g.config.Members = append(g.config.Members,
					base.ReplicaDescriptor{Replica: id, Node: base.NodeID(id), Role: p.Role})
				g.peers = append(g.peers, &peer{
					id:      id,
					applied: baseIndex,
					log:     log{term: 5},
					hard:    replication.HardState{Term: 5, Commit: baseIndex},
				})
			}
			for _, p := range g.peers {
				g.start(p, false)
			}
			g.configure()
			g.run(2000, true)
			g.run(1000, false)
			reads, end := g.reads, g.acknowledged
			g.run(500, false)
			if g.acknowledged < end+10 || g.reads == reads {
				t.Fatalf("without faults, too few operations completed in half a second: %d writes and %d reads",
					g.acknowledged-end, g.reads-reads)
			}
		})
	}
}

// group is a simulated replication group. Its three replicas share a network and a clock.
type group struct {
	*testing.T
	protocol Protocol
	rng      *rand.Rand
	now      clock.Mono
	config   replication.Configuration // the current configuration, as the placement service would record it
	peers    []*peer
	flights  []flight

	entries      []base.Entry // every entry that at least one replica has applied, in log order
	proposed     map[base.LogMark]string
	acknowledged uint64 // the highest log index whose write has been acknowledged
	reads        int    // number of completed reads
}

type flight struct {
	at  clock.Mono
	msg replication.Message
}

// peer is a replica together with the simulated node that runs it. In the simulation, an entry is
// durable as soon as it is applied.
type peer struct {
	id       base.ReplicaID
	machine  replica.Machine // nil while the replica is down
	log      log
	hard     replication.HardState
	saves    []replication.Ready
	applied  uint64
	proposed map[base.LogMark]bool // entries that this replica has proposed since its last start
	reads    []pendingRead
}

// pendingRead is a read that the replication protocol has not yet allowed to proceed.
type pendingRead struct {
	since    clock.Mono
	minIndex uint64 // the read must see all entries up to this index
	// lastIndex is the leader's last log index at the time when the read arrived. It is set for
	// reads that wait for Machine.Confirm. It is 0 for reads of the newest versions, which use
	// Machine.Reads instead.
	lastIndex uint64
}

func (g *group) start(p *peer, restarted bool) {
	p.hard.Commit = max(p.applied, min(p.hard.Commit, p.log.Last()))
	m, err := g.protocol.New(replication.Start{
		Range:         1,
		Replica:       p.id,
		Config:        replication.Configuration{Epoch: 5, Members: g.config.Members},
		HardState:     p.hard,
		Applied:       p.applied,
		Log:           &p.log,
		Tick:          tick,
		ElectionTicks: 10,
		Restarted:     restarted,
		Started:       g.now,
	})
	if err != nil {
		g.Fatal(err)
	}
	p.machine, p.proposed = m, make(map[base.LogMark]bool)
}

// configure sends the replicas a configuration with a new epoch. Chain replication needs one
// whenever a replica has started. Other protocols ignore it.
func (g *group) configure() {
	g.config.Epoch++
	g.config.Term = g.config.Epoch
	g.notice(replication.Configure{Configuration: g.config})
}

func (g *group) notice(n replication.Notice) {
	for _, p := range g.peers {
		if p.machine != nil {
			p.machine.Notice(g.now, n)
		}
	}
}

// run simulates ms milliseconds, optionally with fault injection.
func (g *group) run(ms int, faults bool) {
	for i := range ms {
		g.now = g.now.Add(time.Millisecond)
		if i%10 == 0 {
			g.notice(replication.Tick{})
		}
		g.deliver()
		for _, p := range g.peers {
			switch {
			case p.machine == nil && (!faults || g.rng.IntN(50) == 0):
				g.start(p, true)
				g.configure()
			case p.machine == nil:
			case faults && g.rng.IntN(1000) == 0:
				p.machine.Stop()
				p.machine, p.saves, p.reads = nil, nil, nil
			default:
				g.work(p, faults)
			}
		}
	}
}

func (g *group) work(p *peer, faults bool) {
	m := p.machine
	st := m.Status()
	if st.IsLeader && g.rng.IntN(5) == 0 {
		data := fmt.Sprint(p.id, " at ", g.now)
		if mark, err := m.Propose(base.EntryCommand, []byte(data)); err == nil {
			if g.proposed[mark] != "" {
				g.Fatalf("Propose returned the same index and term twice: %+v", mark)
			}
			g.proposed[mark], p.proposed[mark] = data, true
		}
	}
	if g.rng.IntN(20) == 0 && len(p.reads) < 10 {
		a := pendingRead{since: g.now, minIndex: g.acknowledged}
		if st.IsLeader && st.Applied >= st.TermStart && g.rng.IntN(2) == 0 {
			a.lastIndex = m.Status().LastIndex
		}
		p.reads = append(p.reads, a)
	}
	if rd, ok := m.Ready(g.now); ok {
		g.send(rd.Early, faults)
		if rd.Snapshot != nil {
			g.Fatal("the protocol asked to install a snapshot, although no log was truncated")
		}
		if rd.Save {
			p.saves = append(p.saves, rd)
		}
		g.apply(p, rd.Committed)
	}
	for len(p.saves) > 0 && (!faults || g.rng.IntN(3) > 0) {
		rd := p.saves[0]
		p.saves = p.saves[1:]
		p.log.save(rd.Entries)
		if rd.HardState.Term != 0 {
			p.hard = rd.HardState
		}
		g.send(rd.Late, faults)
		m.Saved(g.now)
	}
	p.reads = slices.DeleteFunc(p.reads, func(a pendingRead) bool { return g.checkRead(p, a) })
}

// checkRead asks the protocol whether a read can be served now, and returns false if the read must
// keep waiting. It fails the test if the protocol allows a read that would miss an acknowledged
// write.
func (g *group) checkRead(p *peer, a pendingRead) bool {
	m := p.machine
	if a.lastIndex != 0 {
		if m.Status().IsLeader && !m.Confirm(g.now, a.since, g.rng.IntN(2) == 0) {
			return false
		}
		if m.Status().IsLeader && a.lastIndex < a.minIndex {
			g.Fatalf("replica %d is confirmed as leader with a log that ends at %d, but index %d was already "+
				"acknowledged", p.id, a.lastIndex, a.minIndex)
		}
		return true
	}
	reads := m.Reads(g.now, a.since)
	if reads.Way == replication.ReadHere {
		g.reads++
		if reads.Index < a.minIndex {
			g.Fatalf("replica %d reads at index %d, but index %d was already acknowledged",
				p.id, reads.Index, a.minIndex)
		}
	}
	return reads.Way != replication.ReadLater
}

func (g *group) apply(p *peer, list []base.Entry) {
	for _, e := range list {
		if e.Index != p.applied+1 || e.Index > p.log.Last() {
			g.Fatalf("replica %d applies index %d, but its applied index is %d and its saved log ends at %d",
				p.id, e.Index, p.applied, p.log.Last())
		}
		p.applied = e.Index
		if n := int(e.Index - baseIndex - 1); n == len(g.entries) {
			g.entries = append(g.entries, e)
		} else if was := g.entries[n]; was.Term != e.Term || string(was.Data) != string(e.Data) {
			g.Fatalf("replica %d applies %+v, but another replica applied %+v", p.id, e, was)
		}
		mark := base.LogMark{Index: e.Index, Term: e.Term}
		if e.Type == base.EntryCommand && g.proposed[mark] != string(e.Data) {
			g.Fatalf("the entry at %+v is %q, but %q was proposed", mark, e.Data, g.proposed[mark])
		}
		if p.proposed[mark] {
			g.acknowledged = max(g.acknowledged, e.Index)
		}
	}
	if n := len(list); n > 0 {
		p.machine.Applied(base.LogMark{Index: list[n-1].Index, Term: list[n-1].Term})
	}
}

func (g *group) send(list []replication.Outgoing, faults bool) {
	for _, out := range list {
		copies := 1
		if r := g.rng.IntN(20); faults && r < 2 {
			copies = 2 * r // 0 drops the message; 2 duplicates it
		}
		for range copies {
			late := 1
			if faults && g.rng.IntN(10) == 0 {
				late = g.rng.IntN(100)
			}
			g.flights = append(g.flights, flight{g.now.Add(time.Duration(late) * time.Millisecond), out.Message})
		}
	}
}

func (g *group) deliver() {
	due := g.flights
	g.flights = nil
	for _, f := range due {
		p := g.peers[f.msg.To-1]
		if f.at > g.now {
			g.flights = append(g.flights, f)
		} else if p.machine != nil {
			f.msg.Node = base.NodeID(f.msg.From)
			_ = p.machine.Step(g.now, f.msg) // messages from another epoch are expected to fail
		}
	}
}

// log is an in-memory replication log. Its first entry has the index baseIndex+1.
type log struct {
	term    uint64 // the term at baseIndex
	entries []base.Entry
}

// First implements replication.Log.
func (l *log) First() uint64 { return baseIndex + 1 }

// Last implements replication.Log.
func (l *log) Last() uint64 { return baseIndex + uint64(len(l.entries)) }

// Term implements replication.Log.
func (l *log) Term(i uint64) (uint64, error) {
	if i == baseIndex {
		return l.term, nil
	}
	return l.entries[i-baseIndex-1].Term, nil
}

// Entries implements replication.Log.
func (l *log) Entries(lo, hi uint64, _ int) ([]base.Entry, error) {
	return slices.Clone(l.entries[lo-baseIndex-1 : hi-baseIndex-1]), nil
}

func (l *log) save(list []base.Entry) {
	if len(list) > 0 {
		n := list[0].Index - baseIndex - 1
		l.entries = append(l.entries[:n:n], list...)
	}
}
