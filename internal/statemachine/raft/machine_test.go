package raft

import (
	"fmt"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/raft/v3/raftpb"
	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/property"
)

func TestReplication(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	st := l.machine.Status()
	if st.TermStart != 11 || st.LastIndex != 11 || st.LastTerm != st.Term || st.Leader != 1 {
		t.Fatalf("new leader %+v", st)
	}
	for i := range 100 {
		mark, err := c.propose(l, fmt.Sprint(i))
		if want := (base.LogMark{Index: uint64(12 + i), Term: st.Term}); err != nil || mark != want {
			t.Fatalf("mark %+v, %v; want %+v", mark, err, want)
		}
	}
	_, err := c.peer(2).machine.Propose(base.EntryCommand, []byte("x"))
	if fault.KindOf(err) != fault.NotLeader {
		t.Fatalf("a follower took a proposal: %v", err)
	}
	if _, err := l.machine.Propose(base.EntryCommand, nil); fault.KindOf(err) != fault.Invalid {
		t.Fatalf("an empty command: %v", err)
	}
	c.run(50 * time.Millisecond)
	c.converged()
	st = l.machine.Status()
	if st.Commit != 111 || st.Applied != 111 {
		t.Fatalf("%+v", st)
	}
	for id, p := range l.machine.node.Status().Progress {
		if p.Match != 111 {
			t.Fatalf("replica %d: %v", id, p)
		}
	}
	// Nothing that is recent was read back.
	for _, p := range c.peers {
		if p.log.reads != 0 {
			t.Fatalf("replica %d read %d entries from its log", p.id, p.log.reads)
		}
	}
}

func TestLeaderChange(t *testing.T) {
	c := quiet(t, 3)
	old := c.elect(1)
	c.isolate(1)
	lost, err := c.propose(old, "lost")
	if err != nil {
		t.Fatal(err)
	}
	c.run(500 * time.Millisecond)
	if old.machine.Status().IsLeader {
		t.Fatal("a leader without a quorum did not step down")
	}
	l := c.leader()
	if l == nil {
		t.Fatal("no new leader")
	}
	kept, err := c.propose(l, "kept")
	if err != nil {
		t.Fatal(err)
	}
	if kept.Index > lost.Index+1 || kept.Term <= lost.Term {
		t.Fatalf("lost at %+v, kept at %+v", lost, kept)
	}
	c.heal()
	c.run(500 * time.Millisecond)
	c.converged()
	if e := c.committed[lost.Index]; e.Term == lost.Term {
		t.Fatal("the lost entry was committed")
	}
}

func TestNoProposalsDuringAHandover(t *testing.T) {
	l := newCluster(t, 1, 3).startAll().elect(1)
	l.machine.transfer(2)
	if _, err := l.machine.Propose(base.EntryCommand, []byte("z")); fault.KindOf(err) != fault.NotLeader {
		t.Fatalf("while handing over: %v", err)
	}
}

// A stalled state machine is given a bounded amount of entries, and the rest once it resumes.
func TestApplyingLater(t *testing.T) {
	c := newCluster(t, 1, 1)
	c.options = func(o *Options) { o.MaxMessageBytes = 1000 }
	p := c.startAll().elect(1)
	for range 30 {
		_, _ = c.propose(p, strings.Repeat("x", 100))
	}
	given := func() (entries []base.Entry) {
		for {
			rd, ok := p.machine.Ready(c.clock(p))
			if !ok {
				return entries
			}
			p.log.save(rd.Entries)
			entries = append(entries, rd.Committed...)
			if rd.Save {
				p.machine.Saved(c.clock(p))
			}
		}
	}
	first := given()
	if n := len(first); n < 2 || n > 12 {
		t.Fatalf("%d entries were given before one was applied", n)
	}
	applied(p.machine, first[:1])
	applied(p.machine, first)
	second := given()
	if len(second) == 0 || second[0].Index != first[len(first)-1].Index+1 {
		t.Fatalf("after %d came %v", first[len(first)-1].Index, second)
	}
}

func TestSnapshot(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	c.isolate(3)
	for i := range 50 {
		_, _ = c.propose(l, fmt.Sprint(i))
		c.step()
	}
	c.run(10 * time.Millisecond)
	l.log.truncate(l.applied)
	l.machine.storage.recent.Forget()
	c.heal()
	c.run(200 * time.Millisecond)
	c.converged()
	if p := c.peer(3); p.log.First() != l.applied+1 || p.config.Epoch != 1 || len(p.config.Members) != 3 {
		t.Fatalf("no snapshot arrived: first %d, %+v", p.log.First(), p.config)
	}
	_, _ = c.propose(l, "after")
	c.run(2 * maxNoticeDelay)
	c.converged()
}

// TestEarlyAndLate checks which messages may be sent before the save, and when MustSync is set.
func TestEarlyAndLate(t *testing.T) {
	c := quiet(t, 3)
	c.latency = func() time.Duration { return -1 }
	p := c.peer(1)
	p.machine.campaign()
	check := func(rd replication.Ready) {
		for _, out := range rd.Early {
			switch b := bodyOf(out.Message); b.kind {
			case pb.MsgAppResp, pb.MsgVoteResp:
				t.Fatalf("early %+v", b)
			case pb.MsgApp, pb.MsgHeartbeat:
				if b.round == 0 {
					t.Fatalf("no round in %+v", b)
				}
			}
		}
		for _, out := range rd.Late {
			b := bodyOf(out.Message)
			if b.kind == pb.MsgApp || b.kind == pb.MsgHeartbeat || b.kind == pb.MsgPreVoteResp {
				t.Fatalf("late %+v", b)
			}
			if !rd.Save {
				t.Fatalf("late without a save: %+v", b)
			}
		}
	}
	seen := map[pb.MessageType]bool{}
	for range 20 {
		for _, q := range c.peers {
			for {
				rd, ok := q.machine.Ready(c.clock(q))
				if !ok {
					break
				}
				check(rd)
				voted := rd.HardState.Term != 0 &&
					(rd.HardState.Term != q.hard.Term || rd.HardState.Body != q.hard.Body)
				if sync := len(rd.Entries) > 0 || voted; sync != rd.MustSync {
					t.Fatalf("MustSync %v in %+v", rd.MustSync, rd)
				}
				if rd.HardState.Term != 0 {
					q.hard = rd.HardState
				}
				q.log.save(rd.Entries)
				done(q.machine, c.clock(q), rd)
				for _, out := range append(rd.Early, rd.Late...) {
					m := out.Message
					seen[bodyOf(m).kind] = true
					if err := c.peer(m.To).machine.Step(c.clock(c.peer(m.To)), m); err != nil {
						t.Fatal(err)
					}
				}
			}
		}
	}
	c.now += time.Millisecond
	c.confirmed(p, c.clock(p))
	rd, _ := p.machine.Ready(c.clock(p))
	check(rd)
	if len(rd.Early) != 1 {
		t.Fatalf("a thrifty round of %d messages", len(rd.Early))
	}
	for _, k := range []pb.MessageType{
		pb.MsgPreVote, pb.MsgPreVoteResp, pb.MsgVote, pb.MsgVoteResp, pb.MsgApp, pb.MsgAppResp,
	} {
		if !seen[k] {
			t.Errorf("no %v was sent", k)
		}
	}
}

// TestOtherEntries has configuration and switch entries pass through a log.
func TestOtherEntries(t *testing.T) {
	c := quiet(t, 3)
	m := c.peer(2).machine
	entries := []base.Entry{
		{Index: 11, Term: 6, Type: base.EntryNoop},
		{Index: 12, Term: 6, Type: base.EntryConfiguration, Data: (&replication.Change{Epoch: 7}).Append(nil)}, // void
		{Index: 13, Term: 6, Type: base.EntryProtocolSwitch, Data: []byte("any")},
		{Index: 14, Term: 6, Type: base.EntryProtocolSwitch, Data: []byte("chain")},
		{Index: 15, Term: 6, Type: base.EntryProtocolSwitch},
		{Index: 16, Term: 6, Type: base.EntryCommand, Data: []byte("x")},
	}
	err := m.Step(c.clock(c.peer(2)), appends(1, 2, 6, 16, base.LogMark{Index: 10, Term: 5}, entries...))
	if err != nil {
		t.Fatal(err)
	}
	rd, _ := m.Ready(c.clock(c.peer(2)))
	if fmt.Sprint(rd.Entries) != fmt.Sprint(entries) || len(rd.Committed) != 0 {
		t.Fatalf("entries %v, committed before they are saved %v", rd.Entries, rd.Committed)
	}
	c.peer(2).log.save(rd.Entries)
	done(m, c.clock(c.peer(2)), rd)
	rd, _ = m.Ready(c.clock(c.peer(2)))
	if fmt.Sprint(rd.Committed) != fmt.Sprint(entries) {
		t.Fatalf("committed %v", rd.Committed)
	}
	done(m, c.clock(c.peer(2)), rd)
}

func TestOptions(t *testing.T) {
	good := func() Options {
		return Options{
			Start: replication.Start{
				Range: 1, Replica: 2, Config: replication.Configuration{Members: voters(1, 2)}, Applied: 10,
				HardState: replication.HardState{Term: 5, Commit: 10},
				Log:       &memLog{before: base.LogMark{Index: 10, Term: 5}},
				Tick:      testTick, ElectionTicks: 10,
			},
		}
	}
	if _, err := New(good()); err != nil {
		t.Fatal(err)
	}
	for name, bad := range map[string]func(*Options){
		"range":     func(o *Options) { o.Range = 0 },
		"replica":   func(o *Options) { o.Replica = 0 },
		"local":     func(o *Options) { o.Replica = ^base.ReplicaID(0) },
		"log":       func(o *Options) { o.Log = nil },
		"tick":      func(o *Options) { o.Tick = 0 },
		"heartbeat": func(o *Options) { o.HeartbeatTicks = 10 },
		"doubled":   func(o *Options) { o.Config.Members = voters(1, 1) },
		"no role":   func(o *Options) { o.Config.Members[0].Role = 9 },
		"nobody":    func(o *Options) { o.Config.Members = voters(0, 1) },
		"vote":      func(o *Options) { o.HardState.Body = "\xff" },
		"low":       func(o *Options) { o.HardState.Commit = 9 },
		"high":      func(o *Options) { o.HardState.Commit = 11 },
		"unapplied": func(o *Options) { o.Applied = 9 },
		"ahead":     func(o *Options) { o.Applied = 11 },
		"old term":  func(o *Options) { o.HardState.Term = 4 },
		"negative":  func(o *Options) { o.CacheBytes = -1 },
		"inflight":  func(o *Options) { o.MaxInflightBytes = 1 },
		"only learn": func(o *Options) {
			o.Config.Members = o.Config.Members[1:]
			o.Config.Members[0].Role = base.RoleLearner
		},
	} {
		o := good()
		bad(&o)
		if _, err := New(o); fault.KindOf(err) != fault.Invalid && fault.KindOf(err) != fault.Corrupt {
			t.Errorf("%s: %v", name, err)
		}
	}
	o := good()
	o.HardState = replication.HardState{}
	m, err := New(o)
	if err != nil || m.Status().Term != 5 || m.Status().Commit != 10 {
		t.Fatalf("a log that starts above zero: %v", err)
	}
}

// TestAnyMessage steps valid, mutated and random messages, and processes the resulting Readys. No
// Machine may panic.
func TestAnyMessage(t *testing.T) {
	property.Check(t, func(rt *rapid.T) {
		c := newCluster(t, 3, 3).startAll()
		c.elect(1)
		for i := range 5 {
			_, _ = c.propose(c.peer(1), fmt.Sprint(i))
		}
		c.run(time.Duration(rapid.IntRange(1, 40).Draw(rt, "run")) * time.Millisecond)
		p := c.peer(base.ReplicaID(rapid.IntRange(1, 3).Draw(rt, "victim")))
		for range rapid.IntRange(1, 12).Draw(rt, "messages") {
			msg := drawMessage(rt, p)
			stepOrForget(c, p, msg)
			if rapid.Bool().Draw(rt, "ready") {
				obey(c, p)
			}
			if rapid.IntRange(0, 3).Draw(rt, "tick") == 0 {
				c.now += testTick
				p.machine.Notice(c.clock(p), replication.Tick{})
			}
			if rapid.IntRange(0, 9).Draw(rt, "late") == 0 {
				c.now += testPromise
				p.machine.campaign()
				p.machine.transfer(base.ReplicaID(rapid.IntRange(0, 4).Draw(rt, "transfer")))
				_, _ = p.machine.Propose(base.EntryCommand, []byte("x"))
			}
		}
		obey(c, p)
	})
}

// stepOrForget gives a machine a message that may tell it that it forgot something.
func stepOrForget(c *cluster, p *peer, m replication.Message) {
	defer func() {
		if cause := recover(); cause != nil {
			if f, ok := cause.(*fault.Error); !ok || f.Kind != fault.Corrupt {
				panic(cause)
			}
		}
	}()
	_ = p.machine.Step(c.clock(p), m)
}

// obey carries out what a machine wants, without asking whether it makes sense.
func obey(c *cluster, p *peer) {
	for {
		rd, ok := p.machine.Ready(c.clock(p))
		if !ok {
			return
		}
		if rd.Snapshot != nil {
			p.log.reset(rd.Snapshot.Mark)
		}
		p.log.save(rd.Entries)
		done(p.machine, c.clock(p), rd)
	}
}

func drawMessage(rt *rapid.T, p *peer) replication.Message {
	st := p.machine.Status()
	near := func(name string, v uint64) uint64 {
		switch rapid.IntRange(0, 7).Draw(rt, name+" how") {
		case 0:
			return rapid.Uint64().Draw(rt, name)
		case 1:
			return 0
		default:
			return v + uint64(rapid.IntRange(0, 6).Draw(rt, name)) - 3
		}
	}
	b := body{
		kind:   pb.MessageType(rapid.IntRange(0, 26).Draw(rt, "type")),
		term:   st.Term + uint64(rapid.IntRange(0, 1).Draw(rt, "later")),
		commit: near("commit", st.Commit), hint: near("hint", st.LastIndex), reject: rapid.Bool().Draw(rt, "reject"),
		round: clock.Mono(near("round", uint64(p.machine.now))), transfer: rapid.Bool().Draw(rt, "transfer"),
	}
	if rapid.IntRange(0, 5).Draw(rt, "term how") == 0 {
		b.term = near("term", st.Term)
	}
	m := message(base.ReplicaID(rapid.IntRange(0, 4).Draw(rt, "from")), p.id, b)
	m.Prev = base.LogMark{Index: near("index", st.LastIndex), Term: near("log term", st.LastTerm)}
	if rapid.IntRange(0, 9).Draw(rt, "odd") == 0 {
		m.Epoch, m.Body = near("epoch", 1), rapid.SliceOf(rapid.Byte()).Draw(rt, "body")
	}
	if rapid.Bool().Draw(rt, "entries?") {
		term := near("entry term", b.term)
		for i := range rapid.IntRange(0, 4).Draw(rt, "entries") {
			e := base.Entry{Index: m.Prev.Index + 1 + uint64(i), Term: term, Type: base.EntryCommand, Data: []byte("e")}
			if rapid.IntRange(0, 9).Draw(rt, "odd") == 0 {
				e.Index, e.Type = near("entry", e.Index), base.EntryType(rapid.IntRange(0, 6).Draw(rt, "entry type"))
			}
			m.Entries = append(m.Entries, e)
		}
	}
	if rapid.IntRange(0, 4).Draw(rt, "snapshot?") == 0 {
		m.Snapshot = &replication.SnapshotMeta{
			Mark: base.LogMark{Index: near("mark", st.LastIndex), Term: near("mark term", st.Term)},
		}
		ids := rapid.SampledFrom([][]base.ReplicaID{nil, {1, 2, 3}, {1, 1}, {4}, {p.id}}).Draw(rt, "voters")
		m.Snapshot.Config = replication.Configuration{Epoch: m.Epoch, Members: voters(ids...)}
		b.kind = pb.MsgSnap
		m.Body = b.append(nil)
	}
	return m
}

func BenchmarkCommit(b *testing.B) {
	for _, batch := range []int{1, 32} {
		b.Run(fmt.Sprintf("batch=%d", batch), func(b *testing.B) {
			c := newCluster(b, 1, 3).startAll()
			c.elect(1)
			data := make([]byte, 256)
			l := c.peer(1)
			b.ReportAllocs()
			b.ResetTimer()
			for n := 0; n < b.N; n += batch {
				for range batch {
					if _, err := l.machine.Propose(base.EntryCommand, data); err != nil {
						b.Fatal(err)
					}
				}
				benchRound(b, c)
				if l.log.Last()-l.log.First() > 10000 {
					for _, p := range c.peers {
						p.log.truncate(p.machine.Status().Applied)
					}
				}
			}
		})
	}
}

// benchRound carries out everything until the group is still.
func benchRound(b *testing.B, c *cluster) {
	for busy := true; busy; {
		busy = false
		for _, p := range c.peers {
			for {
				rd, ok := p.machine.Ready(p.machine.now)
				if !ok {
					break
				}
				busy = true
				p.log.save(rd.Entries)
				done(p.machine, p.machine.now, rd)
				for _, out := range [][]replication.Outgoing{rd.Early, rd.Late} {
					for i := range out {
						to := c.peer(out[i].Message.To).machine
						if err := to.Step(to.now, out[i].Message); err != nil {
							b.Fatal(err)
						}
					}
				}
			}
		}
	}
}

// TestInvalidMessagesAreRejected checks that messages that a correct replica would never send
// return an error and leave the Machine unchanged.
func TestInvalidMessagesAreRejected(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	_, _ = c.propose(l, "a")
	c.run(50 * time.Millisecond)
	st := l.machine.Status()
	last := base.LogMark{Index: 12, Term: st.Term}
	app := appends(1, 2, st.Term, 0, last,
		base.Entry{Index: 13, Term: st.Term, Type: base.EntryCommand, Data: []byte("x")})
	snap := message(1, 2, body{kind: pb.MsgSnap, term: st.Term})
	snap.Snapshot = &replication.SnapshotMeta{Mark: base.LogMark{Index: 40, Term: st.Term}, Config: l.config}
	resp := message(2, 1, body{kind: pb.MsgAppResp, term: st.Term})
	resp.Prev.Index = last.Index
	entry := func(m *replication.Message, change func(*base.Entry)) {
		e := m.Entries[0]
		change(&e)
		m.Entries = []base.Entry{e}
	}
	meta := func(m *replication.Message, change func(*replication.SnapshotMeta)) {
		s := *m.Snapshot
		change(&s)
		m.Snapshot = &s
	}
	for name, tc := range map[string]struct {
		sound  replication.Message
		spoil  func(*replication.Message)
		reason fault.Kind
	}{
		"range":    {app, func(m *replication.Message) { m.Range++ }, fault.Invalid},
		"protocol": {app, func(m *replication.Message) { m.Protocol = base.ProtocolChain }, fault.Invalid},
		"body":     {app, func(m *replication.Message) { m.Body = m.Body[1:] }, fault.Invalid},
		"former":   {app, func(m *replication.Message) { m.From, m.Epoch = 4, m.Epoch-1 }, fault.Invalid},
		"replica":  {app, func(m *replication.Message) { m.To = 3 }, fault.Invalid},
		"itself":   {app, func(m *replication.Message) { m.From = 2 }, fault.Invalid},
		"nobody":   {app, func(m *replication.Message) { m.From = 0 }, fault.Invalid},
		"local":    {app, func(m *replication.Message) { m.From = ^base.ReplicaID(0) }, fault.Invalid},
		"type": {app, func(m *replication.Message) {
			m.Entries = nil
			alter(m, func(b *body) { b.kind = 77 })
		}, fault.Invalid},
		"hup": {app, func(m *replication.Message) {
			m.Entries = nil
			alter(m, func(b *body) { b.kind = pb.MsgHup })
		}, fault.Invalid},
		"propose": {app, func(m *replication.Message) {
			alter(m, func(b *body) { b.kind = pb.MsgProp })
		}, fault.Corrupt},
		"no term": {app, func(m *replication.Message) { alter(m, func(b *body) { b.term = 0 }) }, fault.Corrupt},
		"term": {app, func(m *replication.Message) { alter(m, func(b *body) { b.term = limit }) },
			fault.Corrupt},
		"log term":    {app, func(m *replication.Message) { m.Prev.Term++ }, fault.Corrupt},
		"index":       {app, func(m *replication.Message) { m.Prev.Index = ^uint64(0) }, fault.Corrupt},
		"round":       {app, func(m *replication.Message) { alter(m, func(b *body) { b.round = -1 }) }, fault.Corrupt},
		"two leaders": {app, func(m *replication.Message) { m.From = 3 }, fault.Corrupt},
		"gap": {app, func(m *replication.Message) { entry(m, func(e *base.Entry) { e.Index++ }) },
			fault.Corrupt},
		"entry term": {app, func(m *replication.Message) { entry(m, func(e *base.Entry) { e.Term++ }) },
			fault.Corrupt},
		"older term": {app, func(m *replication.Message) { entry(m, func(e *base.Entry) { e.Term-- }) },
			fault.Corrupt},
		"entry type": {app, func(m *replication.Message) { entry(m, func(e *base.Entry) { e.Type = 9 }) },
			fault.Corrupt},
		"empty": {app, func(m *replication.Message) {
			entry(m, func(e *base.Entry) { e.Data = nil })
		}, fault.Corrupt},
		"full no-op": {app, func(m *replication.Message) {
			entry(m, func(e *base.Entry) { e.Type = base.EntryNoop })
		}, fault.Corrupt},
		"snapshot": {snap, func(m *replication.Message) {
			alter(m, func(b *body) { b.kind = pb.MsgApp })
		}, fault.Corrupt},
		"no snapshot": {snap, func(m *replication.Message) { m.Snapshot = nil }, fault.Corrupt},
		"mark": {snap, func(m *replication.Message) {
			meta(m, func(s *replication.SnapshotMeta) { s.Mark.Term++ })
		}, fault.Corrupt},
		"no voters": {snap, func(m *replication.Message) {
			meta(m, func(s *replication.SnapshotMeta) { s.Config.Members = nil })
		}, fault.Corrupt},
		"not in it": {snap, func(m *replication.Message) {
			meta(m, func(s *replication.SnapshotMeta) { s.Config.Members = voters(1, 3) })
		}, fault.Invalid},
		"ack": {resp, func(m *replication.Message) { m.Prev.Index = 13 }, fault.Corrupt},
		"hint": {resp, func(m *replication.Message) {
			alter(m, func(b *body) { b.reject, b.hint = true, 13 })
		}, fault.Corrupt},
		"echo": {resp, func(m *replication.Message) {
			alter(m, func(b *body) { b.round = l.machine.rounds.sent + 1 })
		}, fault.Corrupt},
	} {
		m := tc.sound
		p := c.peer(m.To)
		tc.spoil(&m)
		before := p.machine.Status()
		err := p.machine.Step(c.clock(p), m)
		if fault.KindOf(err) != tc.reason || p.machine.Status() != before || p.machine.Status().Pending {
			t.Errorf("%s: %v", name, err)
		}
	}
	for _, m := range []replication.Message{resp, app, snap} {
		if err := c.peer(m.To).machine.Step(c.clock(c.peer(m.To)), m); err != nil {
			t.Errorf("a sound message was refused: %v", err)
		}
	}
}

// TestForgottenAcknowledgement checks that a replica that has lost acknowledged entries panics with
// a corruption error, because no message would ever repair its log.
func TestForgottenAcknowledgement(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	_, _ = c.propose(l, "a")
	c.run(50 * time.Millisecond)
	p := c.peer(2)
	st := p.machine.Status()
	heartbeat := message(1, 2, body{kind: pb.MsgHeartbeat, term: st.Term, commit: st.LastIndex})
	if err := p.machine.Step(c.clock(p), heartbeat); err != nil {
		t.Fatal(err)
	}
	defer func() {
		f, ok := recover().(*fault.Error)
		if !ok || f.Kind != fault.Corrupt || f.Range != testRange ||
			!strings.Contains(f.Text, "acknowledged entries have been lost") {
			t.Errorf("it panics with %v", f)
		}
	}()
	alter(&heartbeat, func(b *body) { b.commit++ })
	err := p.machine.Step(c.clock(p), heartbeat)
	t.Errorf("it goes on: %v", err)
}

// TestBrokenInvariant checks that upstream's panics remain panics, and name where they happened.
func TestBrokenInvariant(t *testing.T) {
	defer func() {
		err, ok := recover().(*fault.Error)
		if !ok || err.Kind != fault.Internal || err.Range != testRange {
			t.Fatalf("%v", err)
		}
	}()
	(&logger{rangeID: testRange, replica: 1}).Panicf("entry %d", 7)
}

// TestHeartbeatAfterTruncation sends a heartbeat whose commit index covers entries that an append
// in the same worker iteration truncated.
func TestHeartbeatAfterTruncation(t *testing.T) {
	c := quiet(t, 3)
	p, m := c.peer(2), c.peer(2).machine
	step := func(from base.ReplicaID, kind pb.MessageType, term, commit uint64, entries ...base.Entry) {
		t.Helper()
		msg := message(from, 2, body{kind: kind, term: term, commit: commit})
		if kind == pb.MsgApp {
			msg = appends(from, 2, term, commit, base.LogMark{Index: 10, Term: 5}, entries...)
		}
		if err := m.Step(c.clock(p), msg); err != nil {
			t.Fatal(err)
		}
	}
	x := []byte("x")
	step(1, pb.MsgApp, 6, 10, base.Entry{Index: 11, Term: 6, Type: 1, Data: x},
		base.Entry{Index: 12, Term: 6, Type: 1, Data: x})
	obey(c, p)
	step(3, pb.MsgApp, 7, 10, base.Entry{Index: 11, Term: 7, Type: 1, Data: x})
	step(3, pb.MsgHeartbeat, 7, 12)
	if st := m.Status(); st.Commit > 11 {
		t.Fatalf("commit index %d in a log of 11", st.Commit)
	}
	obey(c, p)
	if p.log.Last() != 11 {
		t.Fatalf("log ends at %d", p.log.Last())
	}
}
