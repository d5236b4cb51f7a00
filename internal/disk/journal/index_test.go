package journal

import (
	"bytes"
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/test/property"
)

// TestIndexModel compares an index with a map, and checks that clones are unaffected by later
// changes.
func TestIndexModel(t *testing.T) {
	key := rapid.Custom(func(t *rapid.T) string {
		k := rapid.SampledFrom([]string{"", "a", "abcdefgh", "abcdefg", "\x01abcdefgh"}).Draw(t, "prefix")
		return k + string([]byte{
			byte(rapid.IntRange(0, 2).Draw(t, "high")),
			byte(rapid.SampledFrom([]int{0, 1, 2, 3, 4, 5, 254, 255}).Draw(t, "low")),
		})
	})
	contents := func(x index) map[string]location {
		got, last := map[string]location{}, ""
		x.each(nil, nil, func(k []byte, p location) bool {
			if len(got) > 0 && string(k) <= last {
				t.Fatalf("%x after %x", k, last)
			}
			last = string(k)
			got[last] = p
			return true
		})
		return got
	}
	property.Check(t, func(rt *rapid.T) {
		x, want, number := newIndex(), map[string]location{}, uint32(0)
		type clone struct {
			index
			want map[string]location
		}
		var clones []clone
		rt.Repeat(map[string]func(*rapid.T){
			"set": func(rt *rapid.T) {
				k := key.Draw(rt, "key")
				for range rapid.IntRange(1, 5).Draw(rt, "count") {
					number++
					old, had := x.set([]byte(k), location{segment: number})
					if was, ok := want[k]; had != ok || old != was {
						rt.Fatalf("%x was at %v, not %v", k, was, old)
					}
					want[k] = location{segment: number}
					b := []byte(k)
					b[len(b)-1]++
					k = string(b)
				}
			},
			"remove": func(rt *rapid.T) {
				lower, upper := key.Draw(rt, "lower"), key.Draw(rt, "upper")
				if rapid.Bool().Draw(rt, "one") {
					upper = lower + "\x00"
				}
				var gone []location
				x.remove([]byte(lower), []byte(upper), func(p location) { gone = append(gone, p) })
				for _, p := range gone {
					maps.DeleteFunc(want, func(k string, was location) bool {
						return was == p && lower <= k && k < upper
					})
				}
				for k := range want {
					if lower <= k && k < upper {
						rt.Fatalf("%x is still there", k)
					}
				}
			},
			"clone": func(*rapid.T) {
				if len(clones) < 5 {
					clones = append(clones, clone{index{x.Clone()}, maps.Clone(want)})
				}
			},
			"": func(rt *rapid.T) {
				for _, c := range append(clones, clone{x, want}) {
					if got := contents(c.index); !maps.Equal(got, c.want) {
						rt.Fatalf("%v, want %v", got, c.want)
					}
				}
				k, upper := key.Draw(rt, "get"), key.Draw(rt, "upper")
				if p, ok := x.get([]byte(k)); p != want[k] || ok != (p != location{}) {
					rt.Fatalf("%x is at %v %v", k, p, ok)
				}
				var got []string
				x.each([]byte(k), []byte(upper), func(k []byte, _ location) bool {
					got = append(got, string(k))
					return true
				})
				span := slices.Sorted(maps.Keys(want))
				span = slices.DeleteFunc(span, func(x string) bool { return x < k || x >= upper })
				if !slices.Equal(got, span) {
					rt.Fatalf("[%x, %x) has %x, want %x", k, upper, got, span)
				}
			},
		})
	})
}

// The index of a long log needs little more memory than its locations. A run continues across a
// carry out of the key's last byte.
func TestIndexHoldsLogsInRuns(t *testing.T) {
	x, key := newIndex(), bytes.Repeat([]byte{1}, 18)
	for i := range 10_000 {
		key = (&run{key: key}).appendKey(nil, 1)
		x.set(key, location{segment: uint32(i)})
	}
	if n := x.Len(); n > 10_000/maxRunLength+1 {
		t.Errorf("%d runs", n)
	}
}
