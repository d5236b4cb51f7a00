package base

import (
	"fmt"
	"testing"
)

func TestUnion(t *testing.T) {
	span := func(start, end string) Span { return Span{Start: []byte(start), End: []byte(end)} }
	for _, x := range []struct{ given, want []Span }{
		{nil, nil},
		{[]Span{span("m", "p"), span("a", "c")}, []Span{span("a", "c"), span("m", "p")}},
		{[]Span{span("c", "e"), span("a", "c")}, []Span{span("a", "e")}}, // they touch
		// one is within another
		{[]Span{span("a", "z"), span("b", "c"), span("y", "zz")}, []Span{span("a", "zz")}},
		// an empty end is behind all keys
		{[]Span{span("m", ""), span("a", "b"), span("x", "y")}, []Span{span("a", "b"), span("m", "")}},
	} {
		given := fmt.Sprintf("%q", x.given)
		if got := fmt.Sprintf("%q", Union(x.given)); got != fmt.Sprintf("%q", x.want) ||
			fmt.Sprintf("%q", x.given) != given {
			t.Errorf("%s gives %s, not %q", given, got, x.want)
		}
	}
}
