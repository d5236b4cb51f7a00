package store

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// A claim fails for keys that another range on this node owns or has claimed.
func TestClaimRejectsOverlappingSpans(t *testing.T) {
	c := newCluster(t, 1, nil)
	span := func(from, to string) base.Span {
		return keys.UserSpan(base.DefaultKeyspace, []byte(from), []byte(to))
	}
	for i, s := range []base.Span{span("k", "p"), span("b", "f"), span("t", "")} {
		d := descriptor(base.RangeID(10+i), base.DefaultKeyspace, 1)
		d.Span = s
		c.create(d)
	}
	table := &c.members[0].store.spans
	if err := table.claim(20, span("f", "h")); err != nil {
		t.Fatal(err)
	}
	for _, tt := range []struct {
		r      base.RangeID
		s      base.Span
		refuse bool
	}{
		{21, span("h", "k"), false}, // between two ranges
		{21, span("p", "t"), false},
		{21, span("a", "b"), false},
		{21, span("h", "k\x00"), true},
		{21, span("o", "q"), true},
		{21, span("c", "d"), true},
		{21, span("a", ""), true},
		{21, span("z", ""), true},
		{21, span("g", "g1"), true}, // claimed
		{20, span("h", "i"), true},
		{11, span("b", "f"), false}, // its own
		{11, span("h", "i"), false},
	} {
		err := table.claim(tt.r, tt.s)
		if tt.refuse != (fault.KindOf(err) == fault.Busy) {
			t.Errorf("range %d, %q: %v", tt.r, tt.s, err)
		}
		if err == nil {
			table.release(tt.r)
		}
	}
	d := descriptor(21, base.DefaultKeyspace, 1)
	if err := c.members[0].store.CreateReplica(d, base.MaxTimestamp); fault.KindOf(err) != fault.Busy {
		t.Errorf("a range over three others: %v", err)
	}
}
