package chain

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// newChain returns a chain of three in its first epoch, which has nothing more to do.
func newChain(t *testing.T, options func(*Options)) *world {
	t.Helper()
	w := newWorld(1, 3)
	w.tamed = true
	w.options = func(o *Options) {
		o.MaxMessageBytes, o.MaxInflightMessages = 0, 0
		if options != nil {
			options(o)
		}
	}
	for _, p := range w.peers {
		w.start(p)
		w.learn(p, w.latest())
	}
	w.work()
	for _, p := range w.peers {
		if st := p.status(); !st.Active || !st.Effective || st.Commit != firstIndex+1 {
			t.Fatalf("replica %d: %+v", p.id, st)
		}
	}
	return w
}

// work lets the replicas work and their messages arrive until nothing is left to do.
func (w *world) work() (sent []string) {
	for {
		w.now++
		busy := false
		for _, p := range w.peers {
			if p.machine == nil {
				continue
			}
			if p.machine.Status().Pending || len(p.behind) > 0 {
				busy = true
				w.turn(p)
			}
		}
		sent = append(sent, w.arrive()...)
		for _, p := range w.peers {
			for len(p.saves) > 0 {
				busy = true
				w.save(p)
			}
		}
		sent = append(sent, w.arrive()...)
		if !busy {
			return sent
		}
	}
}

// arrive delivers what is on its way and describes it.
func (w *world) arrive() (sent []string) {
	now := w.net
	w.net = nil
	for _, m := range now {
		var b body
		b.decode(m.Body)
		what := map[kind]string{
			kindAppend: "append", kindInvite: "invite", kindSnapshot: "snapshot", kindHello: "hello", kindAck: "ack",
		}[b.kind]
		if b.kind == kindAppend {
			what = fmt.Sprintf("%s of %d, saved %d", what, len(m.Entries), b.saved)
		}
		if b.kind == kindAck {
			what = fmt.Sprintf("%s, committed %d", what, b.commit)
		}
		sent = append(sent, fmt.Sprintf("%d→%d %s", m.From, m.To, what))
		if p := w.peer(m.To); p.machine != nil {
			if err := p.machine.Step(w.now, m.Message); err != nil && fault.KindOf(err) != fault.Conflict {
				w.fail("%v", err)
			}
		}
	}
	return sent
}

func (w *world) ticks(n int) (sent []string) {
	for range n {
		w.now = w.now.Add(testTick)
		for _, p := range w.peers {
			if p.machine != nil {
				p.machine.Notice(w.now, replication.Tick{})
			}
		}
		sent = append(sent, w.work()...)
	}
	return sent
}

// All writes of one worker iteration are forwarded in one message before any replica has saved
// them, and one acknowledgement returns.
func TestWritesAreBatched(t *testing.T) {
	w := newChain(t, nil)
	for range 5 {
		if _, err := w.peer(1).machine.Propose(base.EntryCommand, []byte("x")); err != nil {
			t.Fatal(err)
		}
	}
	sent := w.work()
	entries, acks := 0, 0
	for _, s := range sent {
		if strings.Contains(s, "append of") && !strings.Contains(s, "of 0") {
			entries++
			if !strings.Contains(s, "of 5, saved 11") {
				t.Errorf("%s: not all together, or after the save", s)
			}
		}
		if strings.Contains(s, "ack") {
			acks++
		}
	}
	if entries != 2 || acks != 2 || len(sent) > 8 {
		t.Errorf("messages of one turn's writes:\n%s", strings.Join(sent, "\n"))
	}
	for _, p := range w.peers {
		if p.applied != firstIndex+6 {
			t.Errorf("replica %d applied %d", p.id, p.applied)
		}
	}
}

func TestIdleChainSendsNothing(t *testing.T) {
	w := newChain(t, nil)
	if sent := w.ticks(100); len(sent) > 0 {
		t.Errorf("an idle chain sends %v", sent)
	}
}

// A replica initialized from a snapshot stops waiting for its predecessor, even if nothing was
// written since.
func TestASnapshotOfAnIdleChain(t *testing.T) {
	w := newChain(t, nil)
	m, mark := w.peer(3).machine, base.LogMark{Index: 30, Term: firstEpoch}
	c := *w.latest()
	c.Epoch++
	c.Members = slices.Clone(c.Members)
	c.Members[2].Role = base.RoleSyncing
	m.Notice(w.now, replication.Configure{Configuration: c})
	msg := replication.Message{Range: testRange, From: 2, To: 3, Protocol: base.ProtocolChain, Epoch: c.Epoch}
	snapshot, nothing := msg, msg
	snapshot.Snapshot, snapshot.Body = &replication.SnapshotMeta{Mark: mark,
		Config: c}, (&body{kind: kindSnapshot, commit: mark.Index}).append(nil)
	nothing.Prev, nothing.Body = mark, (&body{kind: kindAppend, saved: mark.Index, commit: mark.Index}).append(nil)
	if err := m.Step(w.now, snapshot); err != nil || m.Status().WaitsFor != 2 {
		t.Fatalf("%+v, %v", m.Status(), err)
	}
	if err := m.Step(w.now, nothing); err != nil || m.Status().WaitsFor != 0 {
		t.Errorf("%+v, %v", m.Status(), err)
	}
}

// The tail truncates log entries that an unreachable syncing replica lacks. That replica then gets
// a snapshot.
func TestSyncingReplicaGetsSnapshotAfterTruncation(t *testing.T) {
	w := newChain(t, func(o *Options) { o.MaxInflightMessages = 1 })
	w.demote(3)
	w.apart[[2]base.ReplicaID{2, 3}] = true
	for range 5 {
		if _, err := w.peer(1).machine.Propose(base.EntryCommand, []byte("x")); err != nil {
			t.Fatal(err)
		}
		w.work()
	}
	tail := w.peer(2)
	tail.flushed = tail.applied
	w.truncate(tail)
	clear(w.apart)
	w.ticks(10)
	if p := w.peer(3); p.applied != tail.applied || w.count.snapshots != 1 {
		t.Errorf("after %d snapshots it has applied %d, the tail %d", w.count.snapshots, p.applied, tail.applied)
	}
}

// demote has a replica get its data anew.
func (w *world) demote(id base.ReplicaID) {
	c := *w.latest()
	c.Epoch++
	c.Members = slices.Clone(c.Members)
	c.Members[id-1].Role = base.RoleSyncing
	w.records = append(w.records, c)
	for _, p := range w.peers {
		w.learn(p, w.latest())
	}
	w.ticks(10)
}

// A replica that receives its predecessor's messages but cannot reach it reports how long it has
// been waiting.
func TestReplicaReportsWaitOnOneWayLink(t *testing.T) {
	w := newChain(t, nil)
	w.apart[[2]base.ReplicaID{3, 2}] = true
	w.demote(3)
	if st := w.peer(3).status(); st.WaitsFor != 2 || w.now.Sub(st.Since) < 8*testTick {
		t.Errorf("%+v, after %v", st, w.now.Sub(st.Since))
	}
}

// A head keeps its term across a membership change. A restarted head must not lead in its old term.
func TestTerms(t *testing.T) {
	w := newChain(t, nil)
	next := func(change func(*replication.Configuration)) {
		c := *w.latest()
		c.Members = slices.Clone(c.Members)
		c.Epoch++
		change(&c)
		w.records = append(w.records, c)
		for _, p := range w.peers {
			w.learn(p, w.latest())
		}
		w.work()
	}
	next(func(c *replication.Configuration) { c.Members[2].Role = base.RoleOut })
	if st := w.peer(1).status(); !st.IsLeader || st.Term != firstEpoch || st.TermStart != firstIndex+1 ||
		st.Epoch != firstEpoch+1 {
		t.Errorf("a head that goes on: %+v", st)
	}
	w.crash(w.peer(1))
	w.start(w.peer(1))
	if st := w.peer(1).status(); st.Active || st.IsLeader {
		t.Errorf("a head that restarted: %+v", st)
	}
	next(func(*replication.Configuration) {})
	if st := w.peer(1).status(); st.Active || st.IsLeader {
		t.Errorf("a head that restarted, in its old term: %+v", st)
	}
	next(func(c *replication.Configuration) { c.Term = c.Epoch })
	if st := w.peer(1).status(); !st.IsLeader || st.Term != firstEpoch+3 || !st.Effective {
		t.Errorf("a head in a new term: %+v", st)
	}
}

// A replica that restarts before joining its first epoch never joins it, even if a delayed record
// arrives.
func TestARestartBeforeTheFirstEpoch(t *testing.T) {
	w := newChain(t, nil)
	o := w.peer(1).machine.opts
	o.Config, o.Restarted = *w.latest(), true
	o.Config.Epoch += 5
	o.HardState.Term = o.Config.Epoch - 1
	m, err := New(o)
	if err != nil {
		t.Fatal(err)
	}
	if m.Notice(0, replication.Configure{Configuration: o.Config}); m.Status().Active {
		t.Error("a replica takes part in an epoch in which it counts as fenced")
	}
}

// An unresponsive neighbour is reported in the status and is sent at most one window of entries.
// The head then limits the writes that it accepts.
func TestUnresponsiveNeighbour(t *testing.T) {
	w := newChain(t, func(o *Options) { o.MaxInflightMessages, o.MaxUncommittedBytes = 4, 1000 })
	w.crash(w.peer(2))
	head, sent := w.peer(1).machine, 0
	var err error
	for n := 0; err == nil; n++ {
		if n > 100 {
			t.Fatal("the head takes writes without end")
		}
		_, err = head.Propose(base.EntryCommand, []byte("x"))
		for _, s := range w.work() {
			if strings.HasPrefix(s, "1→2 append of 1") {
				sent++
			}
		}
	}
	if fault.KindOf(err) != fault.Busy || sent != 4 {
		t.Errorf("%d messages on their way, then %v", sent, err)
	}
	w.ticks(10)
	if st := head.Status(); st.WaitsFor != 2 || w.now.Sub(st.Since) < 8*testTick || st.Keep != firstIndex+2 {
		t.Errorf("%+v", st)
	}
	if st := w.peer(3).status(); st.WaitsFor != 0 {
		t.Errorf("the tail waits for a chain without writes: %+v", st)
	}
}

// Head and tail confirm their roles by a round if they have no lease. A lease counts only if it was
// obtained by a heartbeat in their epoch.
func TestConfirmation(t *testing.T) {
	w := newChain(t, nil)
	head, tail := w.peer(1).machine, w.peer(3).machine
	w.leases[1], w.leases[3] = 1, 1 // from before the epoch
	since := w.now
	if head.Confirm(w.now, since, false) || tail.Reads(w.now, since).Way != replication.ReadLater {
		t.Error("a lease of an old report counts")
	}
	w.work()
	if !head.Confirm(w.now, since, true) ||
		tail.Reads(w.now, since) != (replication.Reads{Way: replication.ReadHere, Index: firstIndex + 1}) {
		t.Error("a round does not confirm head and tail")
	}
	if head.Confirm(w.now, w.now+1, false) {
		t.Error("a round confirms what came after it")
	}
	w.now += 10
	w.net = nil // lost
	w.work()
	w.leases[1], w.leases[2], w.leases[3] = w.now, w.now, w.now
	if !head.Confirm(w.now, w.now, false) || head.Confirm(w.now, w.now+1, true) {
		t.Error("a lease does not confirm the head, or where it must not")
	}
	if r := w.peer(2).machine.Reads(w.now, w.now); r != (replication.Reads{Way: replication.ReadClean, Replica: 3}) {
		t.Errorf("a member with a lease reads %+v", r)
	}
	delete(w.leases, 2)
	if r := w.peer(2).machine.Reads(w.now,
		w.now); r != (replication.Reads{Way: replication.ReadElsewhere, Replica: 3}) {
		t.Errorf("a member without a lease reads %+v", r)
	}
	w.peer(3).machine.Notice(w.now, replication.Fence{Epoch: firstEpoch})
	if r := w.peer(3).machine.Reads(w.now, w.now); r.Way != replication.ReadNowhere {
		t.Errorf("a fenced tail reads %+v", r)
	}
}

// A lost acknowledgement is requested again even if an earlier epoch committed the entries, because
// nothing else would reopen a full window.
func TestLostAcknowledgement(t *testing.T) {
	l := link{begun: true, next: 19, acked: 17}
	if l.tick(1, 19) || !l.tick(2, 19) || !l.probe {
		t.Errorf("nobody asks for the acknowledgement: %+v", l)
	}
	l = link{begun: true, next: 19, acked: 19}
	if l.tick(1, 19) || l.tick(2, 19) {
		t.Errorf("a neighbour that has everything is asked: %+v", l)
	}
}

func TestInvalidProposalsAreRejected(t *testing.T) {
	w := newChain(t, nil)
	for _, tt := range []struct {
		at   base.ReplicaID
		t    base.EntryType
		data string
		want fault.Kind
	}{
		{2, base.EntryCommand, "x", fault.NotLeader},
		{1, base.EntryCommand, "", fault.Invalid},
		{1, base.EntryConfiguration, "x", fault.Invalid},
	} {
		if _, err := w.peer(tt.at).machine.Propose(tt.t, []byte(tt.data)); fault.KindOf(err) != tt.want {
			t.Errorf("%+v: %v", tt, err)
		}
	}
}

func TestOptions(t *testing.T) {
	good := func() Options {
		return Options{
			Start: replication.Start{
				Range: 1, Replica: 1, Log: &memLog{start: base.LogMark{Index: 10, Term: 5}}, Applied: 10, Tick: 1,
				Lease: func() (_, _ clock.Mono) { return 0, 0 },
			},
		}
	}
	if _, err := New(good()); err != nil {
		t.Fatal(err)
	}
	serving := base.ReplicaDescriptor{Replica: 1, Role: base.RoleServing}
	for name, change := range map[string]func(*Options){
		"no range":             func(o *Options) { o.Range = 0 },
		"no replica":           func(o *Options) { o.Replica = 0 },
		"no log":               func(o *Options) { o.Log = nil },
		"no lease":             func(o *Options) { o.Lease = nil },
		"no tick":              func(o *Options) { o.Tick = 0 },
		"negative":             func(o *Options) { o.MaxMessageBytes = -1 },
		"commit above the log": func(o *Options) { o.HardState = replication.HardState{Term: 6, Commit: 11} },
		"applied above commit": func(o *Options) { o.Applied = 11 },
		"log above the epoch":  func(o *Options) { o.HardState = replication.HardState{Term: 4, Commit: 10} },
		"epoch out of bounds":  func(o *Options) { o.HardState = replication.HardState{Term: limit, Commit: 10} },
		"a voter": func(o *Options) {
			o.Config = replication.Configuration{
				Epoch: 5, Members: []base.ReplicaDescriptor{{Replica: 1, Role: base.RoleVoter}},
			}
		},
		"a replica named twice": func(o *Options) {
			o.Config = replication.Configuration{Epoch: 5, Members: []base.ReplicaDescriptor{serving, serving}}
		},
		"a term above the epoch": func(o *Options) {
			o.Config = replication.Configuration{Epoch: 5, Term: 6, Members: []base.ReplicaDescriptor{serving}}
		},
		"a head that joins": func(o *Options) {
			o.Config = replication.Configuration{
				Epoch: 5, Members: []base.ReplicaDescriptor{{Replica: 1, Role: base.RoleJoining}},
			}
		},
	} {
		o := good()
		change(&o)
		if _, err := New(o); err == nil {
			t.Errorf("%s: taken", name)
		}
	}
}

// Placement uses the mean entry size to estimate how much data a replica lacks.
func TestEntrySize(t *testing.T) {
	w := newChain(t, nil)
	for range 9 {
		if _, err := w.peers[0].machine.Propose(base.EntryCommand, make([]byte, 1000)); err != nil {
			t.Fatal(err)
		}
	}
	w.work()
	for _, p := range w.peers { // besides, each has the entry about the first epoch
		if size := p.status().EntrySize; size < 900 || size > 1000 {
			t.Errorf("the entries of replica %d have %d bytes on average", p.id, size)
		}
	}
}

// A replica with a stalled disk still responds to its neighbours, so it must report itself. It also
// does so if the disk stalls before its epoch is saved, or after it has been evicted.
func TestReplicaReportsItsStalledDisk(t *testing.T) {
	for what, begin := range map[string]func(w *world, p *peer){
		"a write": func(_ *world, p *peer) {
			if _, err := p.machine.Propose(base.EntryCommand, []byte("x")); err != nil {
				t.Fatal(err)
			}
		},
		"an epoch": func(w *world, p *peer) {
			c := *w.latest()
			c.Epoch++
			w.learn(p, &c)
		},
		"a fence": func(w *world, p *peer) { p.machine.Notice(w.now, replication.Fence{Epoch: w.latest().Epoch + 1}) },
	} {
		w := newChain(t, nil)
		p := w.peer(1)
		begin(w, p)
		w.turn(p)
		begun := w.now
		for range 3 {
			w.now = w.now.Add(testTick)
			p.machine.Notice(w.now, replication.Tick{})
		}
		if st := p.status(); st.WaitsFor != p.id || st.Since != begun || !st.Pending {
			t.Errorf("%s is not saved: %+v", what, st)
		}
		for len(p.saves) > 0 {
			w.save(p)
		}
		if st := p.status(); st.WaitsFor == p.id {
			t.Errorf("%s is saved: %+v", what, st)
		}
	}
}
