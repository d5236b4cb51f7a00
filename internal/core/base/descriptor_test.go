package base

import "testing"

// While a range grows from two voters back to three, both existing voters are required until the
// third one votes. So the range counts as having two voters.
func TestVotersDuringJointConfiguration(t *testing.T) {
	for _, test := range []struct {
		roles []Role
		want  int
	}{
		{[]Role{RoleVoter, RoleVoter, RoleLearner}, 2},
		{[]Role{RoleVoter, RoleVoter, RoleIncoming}, 2},
		{[]Role{RoleVoter, RoleVoter, RoleOutgoing, RoleIncoming}, 3},
		{[]Role{RoleVoter, RoleVoter, RoleDemoting}, 2},
		{[]Role{RoleServing, RoleServing, RoleJoining, RoleOut}, 2},
	} {
		d := RangeDescriptor{}
		for _, r := range test.roles {
			d.Replicas = append(d.Replicas, ReplicaDescriptor{Role: r})
		}
		if got := d.Voters(); got != test.want {
			t.Errorf("%v: %d voters, want %d", test.roles, got, test.want)
		}
	}
}
