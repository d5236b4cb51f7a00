package archive

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

const day = 24 * time.Hour

// These are names of backups, in ascending order.
var b1, b2, b3, b4, b5 = nthName(1), nthName(2), nthName(3), nthName(4), nthName(5)

func nthName(n uint16) string { return Name(time.Unix(0, 0), n) }

// saved makes a backup of one range whose chunks have these letters, and sends only what the last
// backup has not.
func saved(t *testing.T, a *Archive, name string, at time.Time, letters string) *Saving {
	t.Helper()
	s, err := a.Begin(t.Context(), name, at)
	must(t, err)
	for done := false; !done; {
		done = finished(t, s, at, letters)
	}
	return s
}

func finished(t *testing.T, s *Saving, at time.Time, letters string) bool {
	t.Helper()
	done, err := s.Finish(t.Context(), &Manifest{Made: at, Ranges: []Range{chunked(t, s, letters)}}, at)
	must(t, err)
	return done
}

// chunked saves a range. Where its chunks begin does not depend on what is in them.
func chunked(t *testing.T, s *Saving, letters string) Range {
	t.Helper()
	r := Range{ID: 7}
	for i := range len(letters) {
		from, records := []byte{byte(i + 1)}, bytes.Repeat([]byte{letters[i]}, 100)
		c, sum := s.KnownChunk(r.ID, from)
		if !bytes.Equal(sum, sumOf(records)) {
			var err error
			c, err = s.Put(t.Context(), r.ID, from, records)
			must(t, err)
		}
		r.Chunks = append(r.Chunks, c)
	}
	return r
}

// whole fails the test unless all chunks of a backup are there.
func whole(t *testing.T, a *Archive, name, letters string) {
	t.Helper()
	m, err := a.Read(t.Context(), name)
	must(t, err)
	i := 0
	for c := range m.Chunks() {
		records, err := a.Get(t.Context(), c)
		if err != nil || records[0] != letters[i] {
			t.Errorf("backup %s: %q, %v", name, records, err)
		}
		i++
	}
	if i != len(letters) {
		t.Errorf("backup %s has %d chunks", name, i)
	}
}

func chunkFiles(t *testing.T, path string) []string {
	t.Helper()
	all, err := filepath.Glob(filepath.Join(path, "chunks", "*", "*"))
	must(t, err)
	return all
}

// aged makes all files older.
func aged(t *testing.T, path string, by time.Duration) {
	t.Helper()
	must(t, filepath.WalkDir(path, func(path string, _ os.DirEntry, err error) error {
		must(t, err)
		at := time.Now().Add(-by)
		return os.Chtimes(path, at, at)
	}))
}

func opened(t *testing.T) (*Archive, string) {
	t.Helper()
	path := t.TempDir()
	a, err := Open(path)
	must(t, err)
	return a, path
}

// A backup stores only the chunks that the previous backup lacks.
func TestBackupIsIncremental(t *testing.T) {
	a, path := opened(t)
	saved(t, a, b1, time.Now(), "abc")
	saved(t, a, b2, time.Now(), "axc")
	if got := chunkFiles(t, path); len(got) != 4 {
		t.Errorf("there are %q", got)
	}
	whole(t, a, b1, "abc")
	whole(t, a, b2, "axc")

	// A chunk that was damaged since is not taken for one that is there.
	must(t, os.Truncate(chunkFiles(t, path)[0], 3))
	saved(t, a, b3, time.Now(), "axc")
	whole(t, a, b3, "axc")
}

// A range without new log entries is reused from the base backup, unless that belongs to another
// cluster.
func TestSavingReusesUnchangedRanges(t *testing.T) {
	a, path := opened(t)
	s, err := a.Begin(t.Context(), b1, time.Now())
	must(t, err)
	r := chunked(t, s, "ab")
	r.Index, r.Term = 5, 2
	if _, err := s.Finish(t.Context(), &Manifest{Cluster: "c", Made: time.Now(), Ranges: []Range{r}},
		time.Now()); err != nil {
		t.Fatal(err)
	}
	same := func(cluster string, r Range) bool {
		s, err := a.Begin(t.Context(), b2, time.Now())
		must(t, err)
		_, ok := s.UnchangedRange(cluster, r)
		return ok
	}
	if !same("c", Range{ID: 7, Index: 5, Term: 2}) {
		t.Error("an unchanged range is read again")
	}
	for cluster, other := range map[string]Range{"c": {ID: 7, Index: 6, Term: 2}, "c2": {ID: 7, Index: 5, Term: 2}} {
		if same(cluster, other) {
			t.Errorf("%+v of %s counts as unchanged", other, cluster)
		}
	}
	must(t, os.Remove(chunkFiles(t, path)[1]))
	if same("c", Range{ID: 7, Index: 5, Term: 2}) {
		t.Error("a range counts as saved although a chunk is missing")
	}
}

func TestPrune(t *testing.T) {
	a, path := opened(t)
	now := time.Now()
	saved(t, a, b1, now.Add(-50*day), "abc")
	saved(t, a, b2, now.Add(-40*day), "axc")
	saved(t, a, b3, now.Add(-10*day), "axy")
	running, err := a.Begin(t.Context(), b4, now)
	must(t, err)
	chunked(t, running, "axq")
	size := running.Sent() // of each chunk

	// The chunks of the deleted backups go at once. The upload of the running backup stays a week.
	done, err := a.Prune(t.Context(), now.Add(-30*day), now)
	must(t, err)
	if !slices.Equal(done.Backups, []string{b2, b1}) || done.Bytes != 2*size || done.Deferred != size ||
		len(chunkFiles(t, path)) != 4 {
		t.Errorf("pruned %+v, and there are %q", done, chunkFiles(t, path))
	}
	aged(t, path, 8*day)
	if done, err = a.Prune(t.Context(), now.Add(-30*day), now); err != nil || done.Bytes != size ||
		done.Deferred != 0 || len(chunkFiles(t, path)) != 3 {
		t.Errorf("pruned %+v, %v, and there are %q", done, err, chunkFiles(t, path))
	}
	whole(t, a, b3, "axy")

	// The last whole backup stays, whatever its age, and half a one does not count as such.
	saved(t, a, b5, now.Add(-9*day), "zzz")
	must(t, os.Remove(filepath.Join(path, "chunks", b5, filepath.Base(chunkFiles(t, path)[3]))))
	if done, err = a.Prune(t.Context(), now, now); err != nil || len(done.Backups) > 0 {
		t.Errorf("pruned %+v, %v", done, err)
	}
	whole(t, a, b3, "axy")
}

// Prune deletes nothing while a manifest is unreadable, because that backup's chunks are unknown.
func TestPruneStopsAtUnreadableManifest(t *testing.T) {
	a, path := opened(t)
	now := time.Now()
	saved(t, a, b1, now.Add(-50*day), "abc")
	saved(t, a, b2, now, "abc")
	for name, test := range map[string]struct {
		text []byte
		kind fault.Kind
	}{
		"damaged": {[]byte("{}\n"), fault.Corrupt},
		"later":   {encode(&Manifest{Format: Format + 1}), fault.Unimplemented},
	} {
		must(t, os.WriteFile(filepath.Join(path, "backups", b3+".json"), test.text, 0o600))
		if _, err := a.Prune(t.Context(), now, now); fault.KindOf(err) != test.kind {
			t.Errorf("%s: %v", name, err)
		}
		whole(t, a, b1, "abc")
	}
}

func TestPruneNamesUploadsOfKilledFirstBackup(t *testing.T) {
	a, path := opened(t)
	now := time.Now()
	wantRemedy := func(want string) {
		t.Helper()
		_, err := a.Prune(t.Context(), now, now)
		if f, ok := errors.AsType[*fault.Error](err); !ok || !strings.Contains(f.Remedy, want) {
			t.Errorf("got %#v, want the remedy %q", err, want)
		}
	}
	wantRemedy("create a backup")
	killed, err := a.Begin(t.Context(), b1, now)
	must(t, err)
	chunked(t, killed, "abc")
	aged(t, path, 8*day)
	wantRemedy("delete the folder chunks/")
	if len(chunkFiles(t, path)) != 3 {
		t.Error("the prune has deleted chunks")
	}
}

// A prune at any point during a backup deletes nothing that the backup needs.
func TestPruneDuringABackup(t *testing.T) {
	for when := range 3 {
		a, path := opened(t)
		now := time.Now()
		saved(t, a, b1, now.Add(-50*day), "abc")
		saved(t, a, b2, now.Add(-40*day), "abx")
		aged(t, path, 40*day)
		prune := func() {
			if _, err := a.Prune(t.Context(), now.Add(-30*day), now); err != nil {
				t.Fatal(err)
			}
		}
		s, err := a.Begin(t.Context(), b4, now)
		must(t, err)
		saved(t, a, b3, now, "qqq") // a second backup, so that the prune may delete what the first builds on
		if when == 0 {
			prune()
		}
		m := &Manifest{Made: now, Ranges: []Range{chunked(t, s, "aby")}}
		a.files = &before{a.files, func(name string) {
			if when == 1 && name == "drafts/"+b4+".json" || when == 2 && name == "backups/"+b4+".json" {
				prune()
			}
		}}
		s.Archive = a
		done, err := s.Finish(t.Context(), m, now)
		must(t, err)
		if !done && !finished(t, s, now, "aby") {
			t.Fatal("it does not end")
		}
		whole(t, a, b4, "aby")
		whole(t, a, b3, "qqq")
	}
}
