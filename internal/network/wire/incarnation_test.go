package wire

import (
	"testing"

	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

func TestUserGetsAnIncarnationOnlyWhenItsNameIsReused(t *testing.T) {
	add, restore := (*ChangeAccess).AddUser, (*ChangeAccess).RestoreUser
	for name, tt := range map[string]struct {
		create func(*ChangeAccess, *rbac.Snapshot, *rbac.User) error
		user   rbac.User
		want   int64
	}{
		"a new name":          {add, rbac.User{Name: "bob"}, 0},
		"a reused name":       {add, rbac.User{Name: "ann"}, 77},
		"with rate limits":    {add, rbac.User{Name: "ann", Rates: rbac.Rates{Bytes: 9}}, 77},
		"root":                {add, rbac.User{Name: rbac.Root}, 0},
		"restored":            {restore, rbac.User{Name: "ann", Incarnation: 5}, 5},
		"restored, first one": {restore, rbac.User{Name: "ann"}, 0},
	} {
		deleted := []*rbac.User{{Name: "ann", SinceMS: 77, Deleted: true}, {Name: rbac.Root, SinceMS: 78, Deleted: true}}
		b, x := rbac.NewSnapshot(rbac.Rules{}, deleted, nil, nil), &ChangeAccess{}
		if err := tt.create(x, b, &tt.user); err != nil {
			t.Fatal(err)
		}
		after, err := x.ApplyTo(b)
		if err != nil {
			t.Fatal(err)
		}
		if u := after.Users[tt.user.Name]; u.Incarnation != tt.want || u.Rates != tt.user.Rates {
			t.Errorf("%s: got %+v, want the incarnation %d", name, u, tt.want)
		}
	}
}
