package chain

import (
	"math/rand/v2"
	"reflect"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Messages that a correct replica would never send are rejected and change nothing.
func TestInvalidMessagesAreRejected(t *testing.T) {
	const last = firstIndex + 1
	mark := base.LogMark{Index: last, Term: firstEpoch}
	entry := base.Entry{Index: last + 1, Term: firstEpoch, Type: base.EntryCommand, Data: []byte("x")}
	snapshot := &replication.SnapshotMeta{Mark: base.LogMark{Index: 20, Term: firstEpoch}}
	for _, tt := range []struct {
		what   string
		from   base.ReplicaID // to replica 2, which stands between 1 and 3
		kind   kind
		want   fault.Kind // 0: it is taken
		change func(*replication.Message, *body)
	}{
		{"an append", 1, kindAppend, 0, func(*replication.Message, *body) {}},
		{"an acknowledgement", 3, kindAck, 0, func(*replication.Message, *body) {}},
		{"an unknown type", 1, 9, fault.Invalid, func(*replication.Message, *body) {}},
		{"another range", 1, kindAppend, fault.Invalid, func(m *replication.Message, _ *body) { m.Range++ }},
		{"another replica", 1, kindAppend, fault.Invalid, func(m *replication.Message, _ *body) { m.To = 3 }},
		{"another protocol", 1, kindAppend, fault.Invalid, func(m *replication.Message, _ *body) {
			m.Protocol = base.ProtocolRaft
		}},
		{"an old epoch", 1, kindAppend, fault.Conflict, func(m *replication.Message, _ *body) { m.Epoch-- }},
		{"a later epoch", 1, kindAppend, fault.Conflict, func(m *replication.Message, _ *body) { m.Epoch++ }},
		{"an append from below", 3, kindAppend, fault.Invalid, func(*replication.Message, *body) {}},
		{"an acknowledgement from above", 1, kindAck, fault.Invalid, func(*replication.Message, *body) {}},
		{"a hello from a stranger", 7, kindHello, fault.Invalid, func(*replication.Message, *body) {}},
		{"a number out of bounds", 1, kindAppend, fault.Corrupt, func(_ *replication.Message, b *body) {
			b.saved = limit
		}},
		{"a round out of bounds", 1, kindAppend, fault.Corrupt, func(_ *replication.Message, b *body) { b.round = -1 }},
		{"a gap", 1, kindAppend, fault.Corrupt, func(m *replication.Message, _ *body) { m.Entries[0].Index++ }},
		{"a term that falls", 1, kindAppend, fault.Corrupt, func(m *replication.Message, _ *body) {
			m.Entries[0].Term--
		}},
		{"a term of the future", 1, kindAppend, fault.Corrupt, func(m *replication.Message, _ *body) {
			m.Entries[0].Term++
		}},
		{"an entry of no type", 1, kindAppend, fault.Corrupt, func(m *replication.Message, _ *body) {
			m.Entries[0].Type = 99
		}},
		{"no configuration", 1, kindAppend, fault.Corrupt, func(m *replication.Message, _ *body) {
			m.Entries[0].Type = base.EntryConfiguration
		}},
		{"another entry than is committed", 1, kindAppend, fault.Corrupt, func(m *replication.Message, _ *body) {
			m.Prev = base.LogMark{Index: firstIndex, Term: firstTerm}
			m.Entries = []base.Entry{{Index: last, Term: firstTerm, Type: base.EntryCommand}, entry}
		}},
		{"entries in an acknowledgement", 3, kindAck, fault.Corrupt, func(m *replication.Message, _ *body) {
			m.Entries = []base.Entry{entry}
		}},
		{"an acknowledgement of what was not sent", 3, kindAck, fault.Corrupt, func(m *replication.Message, _ *body) {
			m.Prev.Index++
		}},
		{"a commit above the log", 3, kindAck, fault.Corrupt, func(_ *replication.Message, b *body) {
			b.commit = last + 1
		}},
		{"a snapshot for one that serves", 1, kindSnapshot, fault.Invalid, func(m *replication.Message, _ *body) {
			m.Snapshot = snapshot
		}},
		{"no snapshot", 1, kindSnapshot, fault.Corrupt, func(*replication.Message, *body) {}},
		{"a snapshot in an append", 1, kindAppend, fault.Corrupt, func(m *replication.Message, _ *body) {
			m.Snapshot = snapshot
		}},
	} {
		w := newChain(t, nil)
		m := w.peer(2).machine
		msg := replication.Message{
			Range: testRange, From: tt.from, To: 2, Protocol: base.ProtocolChain, Epoch: firstEpoch, Prev: mark,
		}
		if tt.from == 1 && tt.kind == kindAppend {
			msg.Entries = []base.Entry{entry}
		}
		b := body{kind: tt.kind, commit: last}
		tt.change(&msg, &b)
		msg.Body = b.append(nil)
		was, place := m.Status(), m.place
		err := m.Step(w.now, msg)
		if (err != nil) != (tt.want != 0) || err != nil && fault.KindOf(err) != tt.want {
			t.Errorf("%s: %v", tt.what, err)
		}
		if err != nil && (m.Status() != was || !reflect.DeepEqual(m.place, place)) {
			t.Errorf("%s: refused, and something changed", tt.what)
		}
	}
	w := newChain(t, nil)
	if err := w.peer(1).machine.Step(w.now, replication.Message{
		Range: testRange, From: 2, To: 1, Protocol: base.ProtocolChain, Epoch: firstEpoch, Prev: mark,
		Body: (&body{kind: kindAck, commit: last, rounds: rounds{echo: w.now}}).append(nil),
	}); fault.KindOf(err) != fault.Corrupt {
		t.Errorf("an echo of no round: %v", err)
	}
}

// Forged messages may make a chain diverge or stall, but must not cause a panic.
func TestForgedMessagesCauseNoPanic(t *testing.T) {
	steps := 0
	for seed := range uint64(300) {
		w := newWorld(seed, 4)
		rng := rand.New(rand.NewPCG(seed, 3))
		w.garble = func(m *replication.Message) {
			if rng.IntN(10) == 0 {
				lie(rng, m)
			}
		}
		func() {
			defer func() {
				if cause := recover(); cause != nil {
					if _, found := cause.(violation); !found {
						t.Errorf("seed %d: %v", seed, cause)
					}
				}
			}()
			for range 800 {
				w.step()
				steps++
			}
		}()
	}
	if steps < 300*100 {
		t.Errorf("the lies ended all schedules after %d steps", steps)
	}
}

// lie changes one or two numbers of a message a little, or much.
func lie(rng *rand.Rand, m *replication.Message) {
	var b body
	b.decode(m.Body)
	for range 1 + rng.IntN(2) {
		by := uint64(rng.IntN(7)) - 3
		if rng.IntN(5) == 0 {
			by = rng.Uint64() >> rng.IntN(64)
		}
		switch rng.IntN(10) {
		case 0:
			b.kind = kind(rng.IntN(7))
		case 1:
			b.saved += by
		case 2:
			b.commit += by
		case 3:
			b.round += clock.Mono(by)
		case 4:
			b.echo += clock.Mono(by)
		case 5:
			m.Prev.Index += by
		case 6:
			m.Prev.Term += by
		case 7:
			m.Entries = append([]base.Entry(nil), m.Entries...)
			for i := range m.Entries {
				m.Entries[i].Index = m.Prev.Index + 1 + uint64(i)
				m.Entries[i].Term = max(m.Prev.Term, m.Entries[i].Term+by)
			}
		case 8:
			m.Entries = m.Entries[:rng.IntN(len(m.Entries)+1)]
		case 9:
			m.Snapshot = &replication.SnapshotMeta{Mark: base.LogMark{Index: m.Prev.Index + by, Term: m.Prev.Term}}
		}
	}
	m.Body = b.append(nil)
}
