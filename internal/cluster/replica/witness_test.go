package replica

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
)

func TestWitnessReplacesARoundOnlyIfItCompletesAQuorum(t *testing.T) {
	const voter, learner = base.RoleVoter, base.RoleLearner
	for name, x := range map[string]struct {
		others    []base.Role // the first is the witness
		termAhead uint64
		want      bool
	}{
		"three voters":               {others: []base.Role{voter, voter}, want: true},
		"three voters and a learner": {others: []base.Role{voter, voter, learner}, want: true},
		"a later term":               {others: []base.Role{voter, voter}, termAhead: 1},
		"a learner":                  {others: []base.Role{learner, voter, voter}},
		"four voters":                {others: []base.Role{voter, voter, voter}},
		"a joint configuration":      {others: []base.Role{voter, base.RoleOutgoing, base.RoleIncoming}},
	} {
		g := newRig(t, userRange)
		members := []base.ReplicaDescriptor{{Node: 1, Replica: g.r.state.Replica, Role: voter}}
		for i, role := range x.others {
			members = append(members, base.ReplicaDescriptor{Replica: base.ReplicaID(1 + i), Role: role})
		}
		g.r.state.Descriptor.Replicas = members
		w := wire.Witness{Replica: 1, Term: g.m.st.Term + x.termAhead}
		if got := g.r.confirmFrom(g.now, w) < g.now; got != x.want {
			t.Errorf("%s: the witness replaces a round: %v", name, got)
		}
	}
}
