package base

import (
	"slices"
	"testing"
)

func TestLocality(t *testing.T) {
	for _, x := range []struct {
		a, b   Locality
		shared int
		same   bool
	}{
		{"r=eu,z=a", "r=eu,z=a", 1, true},
		{"r=eu,z=a", "r=eu,z=b", 1, false},
		{"r=eu,z=a", "r=us,z=a", 0, false},
		{"r=eu,z=a", "r=eu", 0, true}, // nobody has said which zone
		{"r=eu,z=a", "", 0, true},
		{"z=a", "z=ab", 0, false},
		{"", "", 0, true},
	} {
		for _, pair := range [][2]Locality{{x.a, x.b}, {x.b, x.a}} {
			if shared, same := pair[0].Shared(pair[1]); shared != x.shared || same != x.same {
				t.Errorf("%q: %d, %v", pair, shared, same)
			}
		}
	}
	l := Locality("r=eu,z=a")
	if !l.In("r=eu") || !l.In("z=a") || !l.In("") || l.In("z=") || l.In("eu") || Locality("").In("z=a") {
		t.Error("labels are not found")
	}
	if got := l.Enclosing(); !slices.Equal(got, []Locality{"r=eu,z=a", "r=eu", ""}) {
		t.Errorf("around %s: %q", l, got)
	}
}
