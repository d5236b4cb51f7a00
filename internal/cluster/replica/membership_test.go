package replica

import (
	"reflect"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// change asks for the members of a range with one more, or with other roles.
func (g *rig) change(more []base.ReplicaDescriptor, roles ...base.Role) (*ChangeMembers, *outcome) {
	d := g.r.Visible().Descriptor
	members := append(slices.Clone(d.Replicas), more...)
	for i, role := range roles {
		members[i].Role = role
	}
	o := new(outcome)
	return &ChangeMembers{Change: replication.Change{Epoch: d.ConfigEpoch, Members: members}, Done: func(err error) {
		o.done++
		o.err = err
	}}, o
}

func TestMembersChange(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	before := g.r.Visible().Descriptor
	learner := []base.ReplicaDescriptor{{Node: 4, Replica: 104, Role: base.RoleLearner}}
	first, done := g.change(learner)
	second, void := g.change(learner)
	g.turn(first, second)
	if done.done != 0 {
		t.Fatal("answered before the change is applied")
	}
	g.commit()
	if d := g.r.Visible().Descriptor; done.done != 1 || done.err != nil || d.ConfigEpoch != 2 || len(d.Replicas) != 4 ||
		d.NextReplica != 105 {
		t.Errorf("%v; the range is %+v", done, d)
	}
	if void.done != 1 || void.kind() != fault.CompareFailed {
		t.Errorf("a change of an epoch that has passed: %v", void)
	}
	if before.ConfigEpoch != 1 || len(before.Replicas) != 3 {
		t.Errorf("what others read was changed: %+v", before)
	}
	reused, rejectedEvents := g.change([]base.ReplicaDescriptor{{Node: 5, Replica: 104, Role: base.RoleLearner}})
	if g.turn(reused); rejectedEvents.done != 1 || rejectedEvents.kind() != fault.Invalid {
		t.Errorf("an id was given to two replicas: %v", rejectedEvents)
	}
}

// Applying a chain's configuration entry updates the members in the state record.
func TestAChainsConfigurationIsApplied(t *testing.T) {
	g := newRig(t, userRange, func(o *Options) {
		d := &o.State.Descriptor
		d.Protocol, d.ConfigEpoch, d.Term = base.ProtocolChain, 6, 6
		for i := range d.Replicas {
			d.Replicas[i].Role = base.RoleServing
		}
	})
	g.serve()
	members := slices.Clone(g.r.Visible().Descriptor.Replicas)
	members[2].Role = base.RoleOut
	members = append(members, base.ReplicaDescriptor{Node: 4, Replica: 104, Role: base.RoleSyncing})
	now, old := replication.Configuration{Epoch: 8, Term: 6, Members: members}, replication.Configuration{
		Epoch: 7, Term: 6, Members: members[:1],
	}
	for _, c := range []replication.Configuration{now, old} {
		g.m.push(base.EntryConfiguration, g.m.st.Term, c.Append(nil))
	}
	g.commit()
	record, _, err := g.eng.Get(keys.RangeState(userRange))
	g.must(err)
	st, err := command.DecodeState(record)
	g.must(err)
	if d := &st.Descriptor; !reflect.DeepEqual(replication.ConfigurationOf(d), now) || d.NextReplica != 105 ||
		st.Applied.Index != g.m.st.LastIndex {
		t.Errorf("the range is %+v, applied up to %v", d, st.Applied)
	}
}

// Removed replicas may be destroyed once a membership change is reported. A replica therefore
// publishes the change only when it would survive a crash.
func TestMembershipChangeWaitsForDurableCommitIndex(t *testing.T) {
	g := newRig(t, userRange)
	g.m.telling = true
	g.serve()
	for g.r.savesEnded < g.r.savesBegun {
		g.saved()
	}
	c, done := g.change([]base.ReplicaDescriptor{{Node: 4, Replica: 104, Role: base.RoleLearner}})
	g.turn(c)
	g.commit()
	if v := g.r.Visible(); done.done != 0 || v.Descriptor.ConfigEpoch != 1 || v.Applied.Index == v.Last {
		t.Errorf("%v; it shows epoch %d while the save is under way", done, v.Descriptor.ConfigEpoch)
	}
	g.saved()
	if v := g.r.Visible(); done.done != 1 || v.Descriptor.ConfigEpoch != 2 {
		t.Errorf("%v; it shows epoch %d after the save", done, v.Descriptor.ConfigEpoch)
	}
}

// A restore can be interrupted for any length of time. Its ranges must still be able to move their
// replicas, for a repair or a drain.
func TestJointConfigurationEndsDuringRestore(t *testing.T) {
	g := newRig(t, userRange)
	g.serve()
	begin, err := command.Encode(command.Header{Kind: command.KindLoad, SpanEpoch: 1}, &command.Load{
		Begins: true, Restore: command.Restore{Name: 1100, Backup: 1000, Until: 1000}, Span: descriptor(userRange).Span,
	})
	g.must(err)
	g.m.push(base.EntryCommand, g.m.st.Term, begin)
	g.commit()
	c, _ := g.change(nil, base.RoleVoter, base.RoleOutgoing)
	g.turn(c)
	g.commit()
	g.tick(100 * time.Millisecond)
	g.commit()
	if v := g.r.Visible(); !v.Loading || len(v.Descriptor.Replicas) != 2 {
		t.Errorf("the range is %+v, and Loading is %t", v.Descriptor, v.Loading)
	}
}

// Any leader of a joint configuration leaves it. A leader that is being removed transfers
// leadership first.
func TestJointConfigurationEnds(t *testing.T) {
	for _, leaves := range []bool{false, true} {
		g := newRig(t, userRange)
		g.serve()
		roles := []base.Role{base.RoleVoter, base.RoleOutgoing}
		if leaves {
			slices.Reverse(roles)
		}
		c, _ := g.change(nil, roles...)
		g.turn(c)
		g.commit()
		g.tick(100 * time.Millisecond)
		g.commit()
		d := g.r.Visible().Descriptor
		if leaves && (g.m.st.Successor == 0 || d.ConfigEpoch != 2) {
			t.Errorf("a leader that is to leave has successor %d at epoch %d", g.m.st.Successor, d.ConfigEpoch)
		}
		if !leaves && (d.ConfigEpoch != 3 || len(d.Replicas) != 2) {
			t.Errorf("the range stays at %+v", d)
		}
	}
}
