package feed

import (
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/property"
)

func key(name string) []byte { return keys.User(base.DefaultKeyspace, []byte(name)) }

func describe(c *Change) string {
	s := fmt.Sprintf("%d %q=%q deleted %v", uint64(c.ModRevision), keys.UserKey(c.Key), c.Value, c.Deleted())
	if c.Prev != nil {
		s += fmt.Sprintf(" was %q at %d", c.Prev.Value, uint64(c.Prev.ModRevision))
	}
	return s
}

// Random puts, deletes and traces are read back in pages, from the buffer and by scans. Traces and
// deletes of missing keys are not changes.
func TestPagesHaveEachChangeOnce(t *testing.T) {
	names := []string{"a", "a\x00", "a\x00b", "b", "c", "d"}
	property.Check(t, func(t *rapid.T) {
		store := memengine.New(memengine.Options{})
		buffer := NewBuffer(0, rapid.IntRange(100, 4000).Draw(t, "buffer"))
		span := base.Span{Start: key("a\x00"), End: key("d")}
		current, last := make(map[string]*mvcc.KeyValue), base.Timestamp(rapid.IntRange(1, 20).Draw(t, "revisions"))
		from := base.Timestamp(rapid.IntRange(1, int(last)).Draw(t, "from"))
		var want []string
		for at := base.Timestamp(1); at <= last+1; at++ {
			u := &mvcc.Update{}
			for _, name := range names {
				kind := rapid.IntRange(0, 5).Draw(t, "kind")
				w := mvcc.Write{Key: key(name), Delete: kind == 1, Trace: kind == 2}
				c := Change{KeyValue: mvcc.KeyValue{Key: w.Key, ModRevision: at}, Prev: current[name]}
				switch {
				case kind > 2:
					continue
				case kind == 0:
					w.Value = fmt.Appendf(nil, "v%d", uint64(at))
					c.Value, c.Version, current[name] = w.Value, 1, &c.KeyValue
				case w.Delete:
					delete(current, name)
				}
				u.Writes = append(u.Writes, w)
				if changes := kind == 0 || w.Delete && c.Prev != nil; changes && span.ContainsKey(w.Key) && at >= from &&
					at <= last {
					want = append(want, describe(&c))
				}
			}
			slices.Reverse(u.Writes)
			batch := store.NewBatch(true)
			if _, err := mvcc.ApplyUpdate(batch, u, mvcc.Commit{At: at, Written: buffer}); err != nil {
				t.Fatal(err)
			}
			if err := batch.Commit(false); err != nil {
				t.Fatal(err)
			}
		}
		var got []string
		for p, end := (Position{At: from}), After(last); p.Before(end); {
			maxBytes := rapid.IntRange(1, 600).Draw(t, "page")
			page, buffered := buffer.Page(span, p, end)
			var err error
			if !buffered || rapid.Bool().Draw(t, "scan") {
				page, err = Scan(store, span, p, end, maxBytes)
			}
			changes, next, readErr := Read(store, page, true, maxBytes)
			if err != nil || readErr != nil || !p.Before(next) {
				t.Fatalf("the page at %v ends at %v: %v, %v", p, next, err, readErr)
			}
			for i := range changes {
				got = append(got, describe(&changes[i]))
			}
			p = next
		}
		if !slices.Equal(got, want) || buffer.Bytes() > buffer.maxBytes {
			t.Fatalf("got %q\nwant %q\nthe buffer has %d bytes", got, want, buffer.Bytes())
		}
	})
}

// countingReader counts the values that its iterators load.
type countingReader struct {
	storage.Reader
	values int
}

type countingIterator struct {
	storage.Iterator
	reader *countingReader
}

func (r *countingReader) NewIter(lower, upper []byte) (storage.Iterator, error) {
	it, err := r.Reader.NewIter(lower, upper)
	return countingIterator{it, r}, err
}

func (it countingIterator) Value() ([]byte, error) {
	it.reader.values++
	return it.Iterator.Value()
}

func TestScanOfALongHistoryTakesLinearTime(t *testing.T) {
	const versions = 1000
	store := memengine.New(memengine.Options{})
	batch := store.NewBatch(true)
	for at := base.Timestamp(1); at <= versions; at++ {
		u := &mvcc.Update{Writes: []mvcc.Write{{Key: key("hot"), Value: make([]byte, 1000)}}}
		if _, err := mvcc.ApplyUpdate(batch, u, mvcc.Commit{At: at}); err != nil {
			t.Fatal(err)
		}
	}
	if err := batch.Commit(false); err != nil {
		t.Fatal(err)
	}
	r, found := &countingReader{Reader: store}, 0
	for p, end := (Position{At: 1}), After(versions); p.Before(end); {
		page, err := Scan(r, base.PointSpan(key("hot")), p, end, 10_000)
		if err != nil {
			t.Fatal(err)
		}
		p, found = page.End, found+len(page.Versions)
	}
	if found != versions || r.values > 3*versions {
		t.Errorf("the scans found %d of %d versions, and loaded %d values", found, versions, r.values)
	}
}
