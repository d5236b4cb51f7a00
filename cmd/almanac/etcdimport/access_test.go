package etcdimport

import (
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

func TestImportWritesNothingWithoutThePermissionManage(t *testing.T) {
	r := newImportRun(t)
	r.source.put("a", "1", r.source.grant(7, 600))
	access := almanacv1.NewAccessClient(r.target.ActiveConnection())
	for _, u := range []*almanacv1.CreateUserRequest{
		{User: &almanacv1.User{Name: "root"}, Password: "a long password"},
		{User: &almanacv1.User{Name: "anonymous", Grants: []string{"read:default/*", "write:default/*"}}},
	} {
		if _, err := access.CreateUser(t.Context(), u); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := access.Set(t.Context(), &almanacv1.AccessSetRequest{On: true}); err != nil {
		t.Fatal(err)
	}
	r.want(1, "permission_denied")
	r.target.wantKeys("")
	if list, err := r.target.Leases(t.Context()); err != nil || len(list.Leases) > 0 {
		t.Errorf("the leases are %v: %v", list, err)
	}
}
