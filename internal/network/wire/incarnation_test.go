package wire

import (
	"testing"

	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

func TestUserGetsAnIncarnationOnlyWhenItsNameIsReused(t *testing.T) {
	add, restore := (*ChangeAccess).AddUser, (*ChangeAccess).RestoreUser
	for name, tt := range map[string]struct {
		create func(*ChangeAccess, *rbac.Snapshot, *rbac.User) error
		user   rbac.User
		level  uint32
		want   int64
	}{
		"a new name":          {add, rbac.User{Name: "bob"}, command.IncarnationLevel, 0},
		"a reused name":       {add, rbac.User{Name: "ann"}, command.IncarnationLevel, 77},
		"with rate limits":    {add, rbac.User{Name: "ann", Rates: rbac.Rates{Bytes: 9}}, command.IncarnationLevel, 77},
		"root":                {add, rbac.User{Name: rbac.Root}, command.IncarnationLevel, 0},
		"during an upgrade":   {add, rbac.User{Name: "ann"}, command.IncarnationLevel - 1, 0},
		"restored":            {restore, rbac.User{Name: "ann", Incarnation: 5}, command.IncarnationLevel, 5},
		"restored, first one": {restore, rbac.User{Name: "ann"}, command.IncarnationLevel, 0},
		"restored too early":  {restore, rbac.User{Name: "bob", Incarnation: 5}, command.IncarnationLevel - 1, 0},
	} {
		deleted := []*rbac.User{{Name: "ann", SinceMS: 77, Deleted: true}, {Name: rbac.Root, SinceMS: 78, Deleted: true}}
		b, x := rbac.NewSnapshot(rbac.Rules{}, deleted, nil, nil), &ChangeAccess{}
		b.Level = tt.level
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
