package enginetest

import (
	"bytes"
	"slices"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// testKeys mixes MVCC versions, whose keys share prefixes, with keys of other families.
var testKeys = func() [][]byte {
	var ks [][]byte
	for _, user := range []string{"", "a", "a\x00", "a\x00\xff", "ab", "b\x01", "\xff"} {
		logical := keys.User(base.DefaultKeyspace, []byte(user))
		for ts := base.Timestamp(1); ts <= 3; ts++ {
			ks = append(ks, keys.AppendVersion(nil, logical, ts<<40))
		}
		ks = append(ks, keys.AppendPrefix(nil, keys.FamilyLock, logical))
	}
	for r := base.RangeID(1); r < 4; r++ {
		ks = append(ks, keys.RangeState(r))
	}
	part := keys.Partition(base.PartitionID{Topic: 1})
	for i := range int64(4) {
		k := keys.AppendPrefix(nil, keys.FamilyTimeline, part)
		ks = append(ks, keys.AppendPosition(k, base.Position{DueMS: i % 2, Seq: uint64(i)}))
	}
	slices.SortFunc(ks, bytes.Compare)
	return ks
}()

var genKey = rapid.SampledFrom(testKeys)

// genSpan generates the bounds for an iterator. The bounds are either two of the test keys, or a
// span of user keys that is encoded for one key family.
func genSpan(t *rapid.T) (lower, upper []byte) {
	if rapid.Bool().Draw(t, "family span") {
		s := base.Span{Start: keys.User(2, []byte("a")), End: keys.User(2, []byte("b"))}
		return keys.FamilySpan(rapid.SampledFrom([]keys.Family{keys.FamilyVersion, keys.FamilyLock}).Draw(t, "family"),
			s)
	}
	lower, upper = genKey.Draw(t, "lower"), genKey.Draw(t, "upper")
	if bytes.Compare(lower, upper) > 0 {
		lower, upper = upper, lower
	}
	return lower, upper
}

func contents(t *rapid.T, r storage.Reader) contentMap {
	it, err := r.NewIter(nil, nil)
	must(t, err)
	w := contentMap{}
	for ok := it.First(); ok; ok = it.Next() {
		v, err := it.Value()
		must(t, err)
		w[string(it.Key())] = string(v)
	}
	must(t, it.Error())
	must(t, it.Close())
	return w
}

// checkReader compares r with w, using a few point reads and random iterator movements.
func checkReader(t *rapid.T, r storage.Reader, w contentMap) {
	for range 3 {
		k := genKey.Draw(t, "get")
		v, ok, err := r.Get(k)
		must(t, err)
		if want, has := w[string(k)]; ok != has || string(v) != want {
			t.Fatalf("get %x: %x, %v; want %x, %v", k, v, ok, want, has)
		}
	}
	var lower, upper []byte
	if rapid.Bool().Draw(t, "bounded") {
		lower, upper = genSpan(t)
	}
	it, err := r.NewIter(lower, upper)
	must(t, err)
	walk(t, it, w, lower, upper)
	must(t, it.Error())
	must(t, it.Close())
}

func prefix(k string) string { return k[:keys.Split([]byte(k))] }

// walk moves an iterator at random, and checks each step against the sorted keys of w.
func walk(t *rapid.T, it storage.Iterator, w contentMap, lower, upper []byte) {
	var ks []string
	for k := range w {
		if k >= string(lower) && (upper == nil || k < string(upper)) {
			ks = append(ks, k)
		}
	}
	slices.Sort(ks)
	at, within := -1, "" // index of the current key, and the prefix of the last SeekPrefixGE
	inPrefix := false
	for range rapid.IntRange(1, 12).Draw(t, "moves") {
		move := rapid.IntRange(0, 4).Draw(t, "absolute")
		valid := at >= 0 && at < len(ks)
		if valid && rapid.IntRange(0, 3).Draw(t, "relative") != 0 {
			move = rapid.IntRange(5, 7).Draw(t, "relative move")
			if inPrefix || move == 7 && keys.Split(upper) != len(upper) {
				move = 5
			}
		} else {
			inPrefix = false
		}
		k := genKey.Draw(t, "to")
		ge, _ := slices.BinarySearch(ks, string(k))
		if move == 4 && (string(k) < string(lower) || upper != nil && string(k) >= string(upper)) {
			move = 2 // k is outside the bounds, which SeekPrefixGE does not allow, so use SeekGE
		}
		var ok bool
		switch move {
		case 0:
			ok, at = it.First(), 0
		case 1:
			ok, at = it.Last(), len(ks)-1
		case 2:
			ok, at = it.SeekGE(k), ge
		case 3:
			ok, at = it.SeekLT(k), ge-1
		case 4:
			ok, at = it.SeekPrefixGE(k), ge
			within, inPrefix = prefix(string(k)), true
		case 5:
			ok = it.Next()
			at++
		case 6:
			ok = it.Prev()
			at--
		case 7:
			ok = it.NextPrefix()
			for p := prefix(ks[at]); at < len(ks) && prefix(ks[at]) == p; {
				at++
			}
		}
		want := at >= 0 && at < len(ks)
		if want && inPrefix && prefix(ks[at]) != within {
			want, at = false, len(ks)
		}
		if ok != want || it.Valid() != want {
			t.Fatalf("move %d: valid %v, want %v at %d of %x; error %v", move, ok, want, at, ks, it.Error())
		}
		if !want {
			continue
		}
		v, err := it.Value()
		must(t, err)
		if string(it.Key()) != ks[at] || string(v) != w[ks[at]] {
			t.Fatalf("move %d: at %x = %x, want %x = %x", move, it.Key(), v, ks[at], w[ks[at]])
		}
	}
}
