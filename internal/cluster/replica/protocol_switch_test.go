package replica

import (
	"runtime"
	"testing"
	"weak"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// fakeLives makes the machines of later lives.
type fakeLives struct {
	flushes int
	state   *command.State        // with which the next life began
	hard    replication.HardState // the same
	next    *fakeMachine
}

func (l *fakeLives) Flush(base.RangeID) { l.flushes++ }

func (l *fakeLives) Machine(st *command.State, hs replication.HardState) (Machine, error) {
	l.state, l.hard = st, hs
	l.next = &fakeMachine{self: st.Replica, before: st.Applied, handed: st.Applied.Index}
	l.next.st = replication.Status{
		Term: hs.Term, LastIndex: st.Applied.Index, LastTerm: st.Applied.Term, Commit: hs.Commit, Applied: hs.Commit,
		Campaigning: true,
	}
	return l.next, nil
}

func newLives(t fatals) (*rig, *fakeLives) {
	lives := &fakeLives{}
	return newRig(t, userRange, func(o *Options) { o.ProtocolSwitcher = lives }), lives
}

// end asks for the end of the log.
func (g *rig) end(to base.Protocol) *outcome {
	d, o := g.r.Visible().Descriptor, new(outcome)
	g.turn(&Seal{Seal: replication.Seal{To: to, SpanEpoch: d.SpanEpoch, ConfigEpoch: d.ConfigEpoch},
		Done: func(err error) {
			o.done++
			o.err = err
		}})
	return o
}

// A replica serves nothing after the seal. Once it receives the record of the new protocol epoch,
// it serves the requests that it has held.
func TestProtocolSwitchHoldsRequestsAndResumes(t *testing.T) {
	g, lives := newLives(t)
	g.serve()
	ended := g.end(base.ProtocolChain)
	write, written := proposal(put("a", "1"))
	read, answered := newest()
	g.m.lease = true
	g.turn(write, read)
	g.m.push(base.EntryCommand, g.m.st.Term, []byte("void"))
	end := g.m.st.LastIndex - 1
	g.commit()
	g.turn()
	v := g.r.Visible()
	if ended.done != 1 || ended.err != nil || v.Applied.Index != end || v.Serving || lives.flushes != 1 || v.Next != 0 {
		t.Fatalf("the log's end: %v, %d flushes, %+v", ended, lives.flushes, v)
	}
	if g.turn(Flushed{}); g.r.Visible().Next != base.ProtocolChain || written.done+answered.done != 0 {
		t.Fatalf("at the end it answers %v, %v: %+v", written, answered, v)
	}

	record := replication.ConfigurationOf(v.Descriptor)
	record.Epoch, record.Term = 40, 40
	old := Configure{Protocol: base.ProtocolRaft, Configuration: record}
	if g.turn(old); lives.next != nil || g.r.switching.next != nil {
		t.Fatal("a record of the life that ends began another one")
	}
	g.turn(Configure{Protocol: base.ProtocolChain, Configuration: record})
	if epoch := g.r.opts.Log.ProtocolEpoch(); lives.next != nil || epoch == nil || epoch.Epoch != 40 ||
		g.r.opts.Log.First() != end+1 {
		t.Fatalf("the next life is not saved before it begins: %+v", epoch)
	}
	g.saved()
	if d := lives.state.Descriptor; d.Protocol != base.ProtocolChain || d.ConfigEpoch != 40 ||
		lives.state.Next != 0 || lives.hard != (replication.HardState{Term: 39, Commit: end}) {
		t.Fatalf("the next life begins with %+v, %+v", lives.state, lives.hard)
	}
	g.m = lives.next
	g.m.lease = true
	g.serve()
	g.grant(base.Timestamp(1 << 40))
	g.commit()
	// The range had no leader when the read arrived, so the read is retried.
	if written.done != 1 || written.err != nil || answered.done != 1 {
		t.Errorf("what waited for the next life got %v, %v", written, answered)
	}
}

// A seal has no effect if the range changes before the seal is applied.
func TestStaleSealIsRejected(t *testing.T) {
	g, lives := newLives(t)
	g.serve()
	change, changed := g.change([]base.ReplicaDescriptor{{Node: 4, Replica: 104, Role: base.RoleLearner}})
	g.turn(change)
	ended := g.end(base.ProtocolChain)
	write, written := proposal(put("a", "1"))
	g.turn(write)
	if g.commit(); changed.err != nil || ended.kind() != fault.CompareFailed || lives.flushes != 0 ||
		!g.r.Visible().Serving {
		t.Fatalf("%v, then %v: %+v", changed, ended, g.r.Visible())
	}
	g.grant(base.Timestamp(1 << 40))
	if g.commit(); written.done != 1 || written.err != nil {
		t.Errorf("the write that waited: %v", written)
	}
	if again := g.end(base.ProtocolRaft); again.kind() != fault.CompareFailed {
		t.Errorf("a change to the same protocol: %v", again)
	}
}

// goOnAsChain ends the range's log, and has its replica go on as a chain, in epoch 40.
func (g *rig) goOnAsChain() {
	g.end(base.ProtocolChain)
	g.commit()
	record := replication.ConfigurationOf(g.r.Visible().Descriptor)
	record.Epoch = 40
	g.turn(Flushed{})
	g.turn(Configure{Protocol: base.ProtocolChain, Configuration: record})
	g.saved()
}

// A delayed message may arrive after the range has switched protocols twice, and must then be
// ignored.
func TestMessagesOfEarlierProtocolEpochsAreRejected(t *testing.T) {
	g, _ := newLives(t)
	g.serve()
	g.goOnAsChain()
	next := g.r.machine.(*fakeMachine)
	for epoch, want := range map[uint64]int{39: 0, 40: 1} {
		next.stepped = 0
		if g.turn(&Message{Range: userRange, From: 102, To: 101, Epoch: epoch}); next.stepped != want {
			t.Errorf("the machine got %d messages of epoch %d", next.stepped, epoch)
		}
	}
}

// A range may switch protocols any number of times, so the machines of earlier epochs must not stay
// in memory.
func TestMachinesOfEarlierProtocolEpochsAreFreed(t *testing.T) {
	g, lives := newLives(t)
	g.serve()
	first := weak.Make(g.m)
	g.goOnAsChain()
	g.m = lives.next
	runtime.GC()
	if first.Value() != nil {
		t.Error("the replica still holds its first machine")
	}
	runtime.KeepAlive(g)
}
