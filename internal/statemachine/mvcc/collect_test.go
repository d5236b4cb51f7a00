package mvcc

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/test/property"
)

// For any history, and wherever a crash interrupts a pass, garbage collection changes no read at or
// above the limit and no later transaction. A complete pass leaves nothing for a second pass to
// delete, and leaves exactly the versions that Lasting returns.
func TestCollectionChangesNoRead(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		v, m := newView(), model{}
		at, limit, old := base.Timestamp(0), base.Timestamp(0), int64(0)
		same := func(when string) {
			t.Helper()
			for past := limit; past <= at; past++ {
				o := RangeOptions{At: max(1, past)}
				got, err := Range(v, span("", ""), o, nil)
				if want := show(m.rangeRead(span("", ""), o)); err != nil || show(got) != want {
					t.Fatalf("%s with limit %d, at %d got\n%s, %v; want\n%s", when, limit, past, show(got), err, want)
				}
			}
			if n, err := OldBytes(v, span("", "")); err != nil || n != old {
				t.Fatalf("%s there are %d old bytes, %v; counted %d", when, n, err, old)
			}
		}
		for range rapid.IntRange(1, 20).Draw(t, "steps") {
			if rapid.IntRange(0, 3).Draw(t, "collect") > 0 {
				at++
				txn := drawTxn(t, 1, 0)
				if Validate(txn) != nil {
					continue
				}
				after := m.clone()
				want := after.apply(m, txn, at)
				got, _, err := Apply(v, txn, Commit{At: at, Respond: true, Old: &old})
				if want == nil {
					continue
				}
				if m = after; err != nil || show(got) != show(want) {
					t.Fatalf("at %d got\n%s, %v; want\n%s", at, show(got), err, show(want))
				}
				continue
			}
			limit = base.Timestamp(rapid.Uint64Range(uint64(limit), uint64(at)).Draw(t, "limit"))
			crash := rapid.IntRange(0, 10).Draw(t, "crash") // after so many batches; 0: never
			lasts := versions(t, v, limit)
			if pass(t, v, limit, crash, func(g Garbage) { old -= g.Bytes; same("amid a pass") }) {
				pass(t, v, limit, 0, func(Garbage) { t.Fatal("a second pass finds garbage") })
				if left := versions(t, v, 0); !slices.Equal(left, lasts) {
					t.Fatalf("a pass has left %q, and %q were to last", left, lasts)
				}
			}
			if now := versions(t, v, limit); !slices.Equal(now, lasts) {
				t.Fatalf("%q were to last before the pass, and %q after it", lasts, now)
			}
		}
		same("in the end")
	})
}

// versions returns the keys of the versions that last with a limit.
func versions(t *rapid.T, v *strictView, limit base.Timestamp) (list []string) {
	all, err := v.NewIter(keys.FamilySpan(keys.FamilyVersion, span("", "")))
	if err != nil {
		t.Fatal(err)
	}
	it := Lasting(all, limit)
	defer it.Close()
	for ok := it.First(); ok; ok = it.Next() {
		list = append(list, string(it.Key()))
	}
	if err := it.Error(); err != nil {
		t.Fatal(err)
	}
	return list
}

// pass collects what it can up to a limit, and tells of each batch of deletes. It returns false if
// it ends before, after so many.
func pass(t *rapid.T, v *strictView, limit base.Timestamp, batches int, done func(Garbage)) bool {
	c, err := Collect(v, span("", ""), limit)
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	for more := true; more; {
		var g Garbage
		if g, more, err = c.Next(rapid.IntRange(1, 5).Draw(t, "looks")); err != nil {
			t.Fatal(err)
		}
		if len(g.Keys) == 0 {
			continue
		}
		for _, k := range g.Keys {
			if err := v.Delete(k); err != nil {
				t.Fatal(err)
			}
		}
		if done(g); batches == 1 {
			return false
		}
		batches--
	}
	return true
}
