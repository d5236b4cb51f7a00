package mvcc

import (
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/test/property"
)

// An update commits if and only if its read set has not changed since its snapshot. It commits only
// once, however often it is retried and whatever happens between the attempts.
func TestUpdateValidatesReadSet(t *testing.T) {
	keysOf := func(t *rapid.T, label string, least int) (list []string) {
		return rapid.SliceOfNDistinct(rapid.SampledFrom([]string{"a", "b", "c", "d"}), least, 3, rapid.ID[string]).
			Draw(t, label)
	}
	logical := func(key string) []byte { return keys.User(base.DefaultKeyspace, []byte(key)) }
	type tried struct {
		Update
		by      base.RequestID
		reads   []string
		done    base.Timestamp
		refused bool
	}
	property.Check(t, func(t *rapid.T) {
		v, tries := newView(), new(RequestLog).Above(0)
		written, values := map[string]base.Timestamp{}, map[string]string{}
		var list []*tried
		first := base.TimestampAt(1)
		for at := first; at < first+30; at++ {
			var u *tried
			if len(list) > 0 && rapid.Bool().Draw(t, "again") {
				u = rapid.SampledFrom(list).Draw(t, "which")
			} else {
				u = &tried{by: base.RequestID{Client: 1, Number: base.RequestNumberAt(1) + uint64(len(list))}}
				u.Snapshot = at - base.Timestamp(rapid.IntRange(1, 5).Draw(t, "ago"))
				for _, k := range keysOf(t, "reads", 0) {
					u.reads = append(u.reads, k)
					u.Reads = append(u.Reads, base.PointSpan(logical(k)))
				}
				if rapid.IntRange(0, 4).Draw(t, "all") == 0 {
					u.reads, u.Reads = []string{"a", "b", "c", "d"}, []base.Span{
						keys.KeyspaceSpan(base.DefaultKeyspace),
					}
				}
				for _, k := range keysOf(t, "writes", 1) {
					u.Writes = append(u.Writes, Write{
						Key: logical(k), Value: []byte(rapid.StringN(0, 3, -1).Draw(t, "value")),
						Delete: rapid.Bool().Draw(t, "delete"),
					})
				}
				if list = append(list, u); rapid.Bool().Draw(t, "late") {
					continue
				}
			}
			changed := slices.ContainsFunc(u.reads, func(k string) bool { return written[k] > u.Snapshot })
			got, err := ApplyUpdate(v, &u.Update, Commit{
				At: at, RequestLog: tries, RequestAttempt: base.RequestAttempt{
					Request: u.by, IsRetry: rapid.Bool().Draw(t, "known"),
				},
			})
			switch {
			case u.done != 0:
				if got != u.done || err != nil {
					t.Fatalf("an update of %d was done again at %d: %v", u.done, got, err)
				}
			case changed:
				if fault.KindOf(err) != fault.Conflict {
					t.Fatalf("%v, though one of %v was written since %d", err, u.reads, u.Snapshot)
				}
				u.refused = true
			case err != nil || got != at || u.refused:
				t.Fatalf("an update at %d was done at %d: %v; refused before: %v", at, got, err, u.refused)
			default:
				u.done = at
				for _, w := range u.Writes {
					k := string(keys.UserKey(w.Key))
					written[k], values[k] = at, string(w.Value)
					if w.Delete {
						delete(values, k)
					}
				}
			}
			for _, k := range []string{"a", "b", "c", "d"} {
				kv, size, err := (&reader{r: v}).get(logical(k), at, true)
				if want, ok := values[k]; err != nil || ok != (size > 0) || string(kv.Value) != want {
					t.Fatalf("%s is %q, %v, not %q", k, kv.Value, err, want)
				}
			}
		}
	})
}

func TestValidateUpdateRejectsInvalidUpdates(t *testing.T) {
	key := keys.User(base.DefaultKeyspace, []byte("k"))
	for want, u := range map[string]*Update{
		"writes a key twice":        {Writes: []Write{{Key: key}, {Key: key, Delete: true}}},
		"must specify its snapshot": {Reads: []base.Span{base.PointSpan(key)}, Writes: []Write{{Key: key}}},
		"8193 reads":                {Snapshot: 1, Reads: make([]base.Span, MaxOps+1), Writes: []Write{{Key: key}}},
	} {
		if err := ValidateUpdate(u); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%v does not say %q", err, want)
		}
	}
	v := newView()
	for kind, snapshot := range map[fault.Kind]base.Timestamp{fault.Compacted: 4, fault.FutureRevision: 11} {
		u := &Update{Snapshot: snapshot, Reads: []base.Span{base.PointSpan(key)}, Writes: []Write{{Key: key}}}
		if _, err := ApplyUpdate(v, u, Commit{At: 10, GCThreshold: 5}); fault.KindOf(err) != kind {
			t.Errorf("at %d: %v", snapshot, err)
		}
	}
}

// A conflict error names the key that changed, even if the transaction read many keys.
func TestConflictsNameTheKey(t *testing.T) {
	v, key := newView(), keys.User(base.DefaultKeyspace, []byte("seen"))
	write := []Write{{Key: key}}
	if _, err := ApplyUpdate(v, &Update{Writes: write}, Commit{At: 5}); err != nil {
		t.Fatal(err)
	}
	for _, read := range []base.Span{base.PointSpan(key), keys.KeyspaceSpan(base.DefaultKeyspace)} {
		_, err := ApplyUpdate(v, &Update{Snapshot: 3, Reads: []base.Span{read}, Writes: write}, Commit{At: 6})
		if fault.KindOf(err) != fault.Conflict ||
			!strings.Contains(err.Error(), `key "seen" was written at revision 5`) {
			t.Errorf("after a read of %v: %v", read, err)
		}
	}
}
