package base

import "testing"

// Two replicas that are about to be three again must both be there until the third one votes. So
// the range has two voters.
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
