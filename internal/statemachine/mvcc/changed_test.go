package mvcc

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

func TestRangeChangedFindsVersionsWithinBounds(t *testing.T) {
	user := func(k string) []byte { return keys.User(base.DefaultKeyspace, []byte(k)) }
	v := memengine.New(memengine.Options{}).NewBatch(true)
	for i, w := range []Write{
		{Key: user("a")}, {Key: user("b")}, {Key: user("b"), Delete: true}, {Key: user("a")}, {Key: user("b")},
	} {
		if _, err := ApplyUpdate(v, &Update{Writes: []Write{w}}, Commit{At: base.Timestamp(10 * (i + 1))}); err != nil {
			t.Fatal(err)
		}
	}
	all, b := base.Span{Start: user("a"), End: user("z")}, base.PointSpan(user("b"))
	for _, x := range []struct {
		span             base.Span
		from, upTo, want base.Timestamp
	}{
		{all, 11, 35, 30}, {all, 11, 20, 20}, {all, 31, 39, 0}, {all, 1, 9, 0}, {all, 11, 0, 40}, {all, 51, 0, 0},
		{b, 11, 45, 30}, {b, 30, 30, 30}, {b, 31, 49, 0},
	} {
		res, err := Range(v, x.span, RangeOptions{Changed: true, MinMod: x.from, At: x.upTo}, nil)
		var got base.Timestamp
		if len(res.KVs) > 0 {
			got = res.KVs[0].ModRevision
		}
		if err != nil || got != x.want {
			t.Errorf("%v from %d to %d: found %d, %v; want %d", x.span, x.from, x.upTo, got, err, x.want)
		}
	}
}
