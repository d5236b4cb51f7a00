package wire

import (
	"strconv"
	"testing"

	"github.com/almanacdb/almanac/internal/machine/access"
	"github.com/almanacdb/almanac/internal/words/fault"
)

func TestAClusterIsFullOfUsers(t *testing.T) {
	b := access.NewBook(access.Rules{}, nil, nil, nil)
	for i := range access.MaxUsers {
		if err := (&ChangeAccess{}).AddUser(b, &access.User{Name: strconv.Itoa(i)}); err != nil {
			t.Fatal(err)
		}
		b.Users[strconv.Itoa(i)] = &access.User{}
	}
	if err := (&ChangeAccess{}).AddUser(b, &access.User{Name: "ann"}); fault.KindOf(err) != fault.TooLarge {
		t.Errorf("one more user: %v", err)
	}
}

func TestDeleteUserDropsOldestRevocationButNotRoots(t *testing.T) {
	users := []*access.User{{Name: "ann"}, {Name: access.Root, SinceMS: 1, Deleted: true}}
	for i := range access.MaxUsers {
		users = append(users, &access.User{Name: strconv.Itoa(i), SinceMS: int64(2 + i), Deleted: true})
	}
	b := access.NewBook(access.Rules{}, users, nil, nil)
	b.AsOfMS = 1 << 40
	x := &ChangeAccess{}
	x.DeleteUser(b, "ann")
	after, err := x.Of(b)
	if err != nil {
		t.Fatal(err)
	}
	for name, want := range map[string]bool{access.Root: true, "0": false, "1": true, "ann": true} {
		if got := after.Former[name] != nil; got != want {
			t.Errorf("%s is remembered: %v, want %v", name, got, want)
		}
	}
}
