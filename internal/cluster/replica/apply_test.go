package replica

import (
	"fmt"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// A replica stops its node at an entry that it does not understand. Skipping the entry would make
// it diverge from the replicas that apply it.
func TestUnknownEntriesStopTheNode(t *testing.T) {
	later := put("a", "1")
	later[1] = 200 // the kind of command
	for name, e := range map[string]base.Entry{
		"kind of command": {Type: base.EntryCommand, Data: later},
		"later type":      {Type: 77},
	} {
		t.Run(name, func(t *testing.T) {
			g := newRig(t, base.DefaultRange)
			g.m.follow(102, beforeFirst.Index)
			g.commit()
			applied := g.r.state.Applied
			g.m.push(e.Type, g.m.st.Term, e.Data)
			g.commit()
			if fault.KindOf(g.env.fatal) != fault.Unimplemented || g.r.state.Applied != applied {
				t.Errorf("the node goes on with %v; applied %v, then %v", g.env.fatal, applied, g.r.state.Applied)
			}
		})
	}
}

// Wherever a crash interrupts a restore, the replica ends with the same records and the same state.
func TestRestoreSurvivesCrashAtAnyPoint(t *testing.T) {
	span := descriptor(userRange).Span
	load := func(at base.Timestamp, l *command.Load) []byte {
		l.Restore, l.Span = command.Restore{Name: 1100, Backup: 1000, Until: 1000}, span
		env, err := command.Encode(command.Header{Kind: command.KindLoad, SpanEpoch: 1, Time: at}, l)
		if err != nil {
			t.Fatal(err)
		}
		return env
	}
	record := func(key string) []byte {
		return command.AppendRecord(nil, keys.AppendVersion(nil, keys.User(2, []byte(key)), 900), []byte{0, 0, 1, 'v'})
	}
	log := [][]byte{
		load(0, &command.Load{Begins: true}),
		load(0, &command.Load{Records: command.Pack(record("b"))}),
		load(0, &command.Load{Records: command.Pack(record("a"))}),
		load(0, &command.Load{Records: command.Pack(record("b"))}), // its sender heard no answer
		load(2000, &command.Load{Opens: true}),
	}
	// play applies entries to an engine, after those that its state already has, and returns what
	// is there then.
	play := func(e *memengine.Engine, log [][]byte) (string, *command.State) {
		t.Helper()
		g := newRig(t, userRange, func(o *Options) {
			if st, err := statestore.StateIn(e, userRange); err == nil {
				st.Applied, o.State = beforeFirst, st
			}
			o.Engine = e
		})
		g.env.state = statestore.New(e)
		g.m.follow(102, beforeFirst.Index, log...)
		g.commit()
		if g.env.fatal != nil {
			t.Fatal(g.env.fatal)
		}
		found := fmt.Sprint(g.r.state.Loading, g.r.state.Gaps.List())
		if err := e.Scan(keys.AppendVersion(nil, span.Start, base.MaxTimestamp), nil, func(key, value []byte) error {
			found += fmt.Sprintf(" %q=%x", key, value)
			return nil
		}); err != nil {
			t.Fatal(err)
		}
		return found, g.r.state
	}
	want, _ := play(memengine.New(memengine.Options{}), log)
	for n := range len(log) + 1 {
		e := memengine.New(memengine.Options{})
		_, before := play(e, log[:n])
		after, lost := e.Crash(nil), n
		if st, err := statestore.StateIn(after, userRange); err == nil {
			lost = int(before.Applied.Index - st.Applied.Index)
		}
		if got, _ := play(after, log[n-lost:]); got != want {
			t.Errorf("after %d entries, of which it has forgotten %d:\n%s, want\n%s", n, lost, got, want)
		}
	}
}
