package wire

import (
	"strconv"
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

func TestAddUserEnforcesMaxUsers(t *testing.T) {
	b := rbac.NewSnapshot(rbac.Rules{}, nil, nil, nil)
	for i := range rbac.MaxUsers {
		if err := (&ChangeAccess{}).AddUser(b, &rbac.User{Name: strconv.Itoa(i)}); err != nil {
			t.Fatal(err)
		}
		b.Users[strconv.Itoa(i)] = &rbac.User{}
	}
	if err := (&ChangeAccess{}).AddUser(b, &rbac.User{Name: "ann"}); fault.KindOf(err) != fault.TooLarge {
		t.Errorf("one more user: %v", err)
	}
}

func TestDeleteUserDropsOldestRevocationButNotRoots(t *testing.T) {
	users := []*rbac.User{{Name: "ann"}, {Name: rbac.Root, SinceMS: 1, Deleted: true}}
	for i := range rbac.MaxUsers {
		users = append(users, &rbac.User{Name: strconv.Itoa(i), SinceMS: int64(2 + i), Deleted: true})
	}
	b := rbac.NewSnapshot(rbac.Rules{}, users, nil, nil)
	b.AsOfMS = 1 << 40
	x := &ChangeAccess{}
	x.DeleteUser(b, "ann")
	after, err := x.ApplyTo(b)
	if err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]bool{rbac.Root: true, "0": false, "1": true, "ann": true} {
		if got := after.DeletedUsers[name] != nil; got != want {
			t.Errorf("%s is remembered: %v, want %v", name, got, want)
		}
	}
}
