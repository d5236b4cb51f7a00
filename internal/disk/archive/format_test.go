package archive

import (
	"testing"

	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

func TestManifestHasFormat6OnlyForTopicsOfLevel10(t *testing.T) {
	marked := func(n int) Owner { return Owner{Record: catalogue.Mark([]byte{2}, n)} }
	for want, owners := range map[int][]Owner{
		5: {marked(catalogue.KeyspaceMarks), marked(catalogue.Format5Marks)},
		6: {marked(catalogue.KeyspaceMarks), marked(catalogue.Format6Marks), marked(catalogue.Format5Marks)},
	} {
		if got := (&Manifest{Owners: owners}).format(); got != want {
			t.Errorf("the format is %d, want %d", got, want)
		}
	}
}

func TestManifestHasFormat6ForTheGrantInspect(t *testing.T) {
	for action, want := range map[rbac.Action]int{rbac.Subscribe: 5, rbac.Inspect: 6} {
		grants := []rbac.Grant{rbac.OnTopic(action, "mail")}
		withUser := Manifest{Users: [][]byte{catalogue.UserTable.Encode(&rbac.User{Name: "ann", Grants: grants})}}
		withRole := Manifest{Roles: [][]byte{catalogue.RoleTable.Encode(&rbac.Role{Name: "staff", Grants: grants})}}
		if withUser.format() != want || withRole.format() != want {
			t.Errorf("%v: the formats are %d and %d, want %d", action, withUser.format(), withRole.format(), want)
		}
	}
}
