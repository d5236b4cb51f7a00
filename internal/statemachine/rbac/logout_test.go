package rbac

import (
	"reflect"
	"strconv"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/test/property"
)

func TestLogOutNeverRevivesALogin(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		times := rapid.SliceOfN(rapid.Int64Range(1, 100), maxLoggedOut-1, 3*maxLoggedOut).Draw(t, "times")
		u := User{Name: "ann"}
		var ended []Login
		for i, ms := range times {
			ended = append(ended, Login{IssuedMS: ms, ID: strconv.Itoa(i)})
			u.LogOut(ended[i])
			for _, l := range ended {
				if !u.HasLoggedOut(l) {
					t.Fatalf("%v is valid again with %v", l, u.LoggedOut)
				}
			}
			if len(ended) < maxLoggedOut && u.HasLoggedOut(Login{IssuedMS: ms, ID: "other"}) {
				t.Fatalf("%v also ends another login", u.LoggedOut)
			}
		}
		if len(u.LoggedOut) > maxLoggedOut || u.HasLoggedOut(Login{IssuedMS: 101}) {
			t.Fatalf("the list is too long, or ends a later login: %v", u.LoggedOut)
		}
		var decoded User
		r := codec.NewReader(AppendUser(nil, &u))
		ReadUser(&r, &decoded)
		if err := r.End("a user"); err != nil || !reflect.DeepEqual(decoded.LoggedOut, u.LoggedOut) {
			t.Fatalf("%+v is decoded as %+v, %v", u, decoded, err)
		}
	})
}
