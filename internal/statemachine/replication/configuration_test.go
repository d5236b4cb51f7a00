package replication

import (
	"bytes"
	"reflect"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/test/fuzztest"
)

const (
	voter, learner, incoming = base.RoleVoter, base.RoleLearner, base.RoleIncoming
	outgoing, demoting       = base.RoleOutgoing, base.RoleDemoting
)

// members returns replicas 1, 2, … with these roles; 0 leaves one out.
func members(roles ...base.Role) (list []base.ReplicaDescriptor) {
	for i, role := range roles {
		if role != 0 {
			list = append(list, base.ReplicaDescriptor{
				Node: base.NodeID(i + 11), Replica: base.ReplicaID(i + 1), Role: role,
			})
		}
	}
	return list
}

func TestAfter(t *testing.T) {
	moved := members(voter, voter, learner)
	moved[1].Node = 99
	twice := members(voter, voter, learner)
	twice[2].Node = twice[0].Node
	for _, tt := range []struct {
		what     string
		from, to []base.ReplicaDescriptor
		ok       bool
	}{
		{"a learner comes", members(voter, voter), members(voter, voter, learner), true},
		{"a learner goes", members(voter, voter, learner), members(voter, voter), true},
		{"two learners come", members(voter), members(voter, learner, learner), false},
		{"a voter comes at once", members(voter), members(voter, voter), false},
		{"one that is no learner yet becomes a voter", members(voter), members(voter, incoming), false},
		{"a voter goes at once", members(voter, voter), members(voter), false},
		{"a learner becomes a voter alone", members(voter, learner), members(voter, voter), false},
		{"a learner takes a voter's place", members(voter, voter, learner), members(voter, outgoing, incoming), true},
		{"a learner also comes", members(voter, voter, learner), members(voter, outgoing, incoming, learner), false},
		{"a voter becomes a learner", members(voter, voter), members(voter, demoting), true},
		{"no voter stays", members(voter, voter), members(outgoing, demoting), false},
		{"no change", members(voter, learner), members(voter, learner), false},
		{"the end", members(voter, outgoing, incoming, demoting, learner),
			members(voter, 0, voter, learner, learner), true},
		{"another end", members(voter, outgoing, incoming), members(voter, voter, voter), false},
		{"no end", members(voter, outgoing, incoming), members(voter, outgoing, incoming), false},
		{"a replica moves", members(voter, voter, learner), moved, false},
		{"two on a node", members(voter, voter), twice, false},
		{"nobody", members(voter), nil, false},
	} {
		from := Configuration{Epoch: 7, Members: tt.from}
		next, ok := from.After(&Change{Epoch: 7, Members: tt.to})
		if ok != tt.ok || ok && next.Epoch != 8 {
			t.Errorf("%s: %+v, %v", tt.what, next, ok)
		}
		if _, ok := from.After(&Change{Epoch: 6, Members: tt.to}); ok {
			t.Errorf("%s: a change of an epoch that has passed", tt.what)
		}
	}
}

func TestChainsHaveAHeadThatServes(t *testing.T) {
	const serving, joining, syncing, out = base.RoleServing, base.RoleJoining, base.RoleSyncing, base.RoleOut
	twice := members(serving, serving)
	twice[1].Replica = 1
	for _, tt := range []struct {
		what    string
		members []base.ReplicaDescriptor
		ok      bool
	}{
		{"whole", members(serving, serving, serving), true},
		{"one is left", members(out, serving, syncing), true},
		{"one joins", members(serving, joining, serving), true},
		{"one joins as head", members(joining, serving), false},
		{"nobody serves", members(syncing, out), false},
		{"a voter", members(serving, voter), false},
		{"one replica twice", twice, false},
		{"nobody", nil, false},
	} {
		want := Configuration{Epoch: 7, Term: 6, Members: tt.members}
		var got Configuration
		err := got.Decode(want.Append(nil))
		if ok := err == nil; ok != tt.ok || ok && !reflect.DeepEqual(got, want) ||
			!ok && fault.KindOf(err) != fault.Corrupt {
			t.Errorf("%s: %+v, %v", tt.what, got, err)
		}
	}
}

func FuzzDecode(f *testing.F) {
	f.Add((&Change{Epoch: 300, Members: members(voter, outgoing, incoming)}).Append(nil))
	f.Add((&Configuration{
		Epoch: 300, Term: 7, Members: members(base.RoleServing, base.RoleJoining, base.RoleOut),
	}).Append(nil))
	f.Add((&Seal{To: base.ProtocolChain, SpanEpoch: 300, ConfigEpoch: 7}).Append(nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		var x Change
		var err error
		fuzztest.Bounded(t, len(b), func() { err = x.Decode(b) })
		if err != nil && fault.KindOf(err) != fault.Corrupt || err == nil && !bytes.Equal(x.Append(nil), b) {
			t.Errorf("%x is %+v, %v", b, x, err)
		}
		var s Seal
		fuzztest.Bounded(t, len(b), func() { err = s.Decode(b) })
		if err != nil && fault.KindOf(err) != fault.Corrupt || err == nil && !bytes.Equal(s.Append(nil), b) {
			t.Errorf("%x is %+v, %v", b, s, err)
		}
		var c Configuration
		fuzztest.Bounded(t, len(b), func() { err = c.Decode(b) })
		if err != nil && fault.KindOf(err) != fault.Corrupt || err == nil && !bytes.Equal(c.Append(nil), b) {
			t.Errorf("%x is %+v, %v", b, c, err)
		}
	})
}

func TestSealEndsLogOnlyIfEpochsMatch(t *testing.T) {
	d := base.RangeDescriptor{
		Protocol: base.ProtocolRaft, SpanEpoch: 3, ConfigEpoch: 4, Replicas: members(voter, voter),
	}
	whole := d
	joint := d
	joint.Replicas = members(voter, outgoing, incoming)
	for _, x := range []struct {
		what string
		seal Seal
		d    base.RangeDescriptor
		ends bool
	}{
		{"as it is", Seal{base.ProtocolChain, 3, 4}, whole, true},
		{"split since", Seal{base.ProtocolChain, 2, 4}, whole, false},
		{"with other members", Seal{base.ProtocolChain, 3, 3}, whole, false},
		{"between two configurations", Seal{base.ProtocolChain, 3, 4}, joint, false},
		{"to the same protocol", Seal{base.ProtocolRaft, 3, 4}, whole, false},
		{"to no protocol", Seal{0, 3, 4}, whole, false},
	} {
		if x.seal.Ends(&x.d) != x.ends {
			t.Errorf("a range %s: ends %v", x.what, !x.ends)
		}
	}
}
