package archive

import (
	"bytes"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// made returns an archive with one backup, and that.
func made(t testing.TB) (*Archive, string, *Manifest) {
	t.Helper()
	path := filepath.Join(t.TempDir(), "backups")
	a, err := Open(path)
	if err != nil {
		t.Fatal(err)
	}
	m := &Manifest{
		Name: b1, Revision: 7, Made: time.Unix(0, 0).UTC(),
		Owners: []Owner{{Topic: "t", ID: 3, Record: []byte{1}, Groups: [][]byte{{2}}}, {Keyspace: "k", ID: 3}},
	}
	s, err := a.Begin(t.Context(), m.Name, m.Made)
	must(t, err)
	for _, r := range []Range{{ID: 9, Topic: 3}, {ID: 10, Keyspace: 3}} {
		c, err := s.Put(t.Context(), r.ID, nil, bytes.Repeat([]byte{byte(r.ID)}, 1000))
		if err != nil {
			t.Fatal(err)
		}
		r.Chunks = []Chunk{c}
		m.Ranges = append(m.Ranges, r)
	}
	if names, err := a.List(t.Context()); err != nil || len(names) != 0 {
		t.Fatalf("there is a backup before its manifest: %q, %v", names, err)
	}
	if done, err := s.Finish(t.Context(), m, m.Made); err != nil || !done {
		t.Fatal(done, err)
	}
	return a, path, m
}

func TestBackupRoundTrip(t *testing.T) {
	a, _, m := made(t)
	got, err := a.Read(t.Context(), "")
	if err != nil || !reflect.DeepEqual(got, m) {
		t.Fatalf("got %+v, %v; want %+v", got, err, m)
	}
	for i, want := range []byte{9, 10} {
		r := got.RangesOf(&got.Owners[i])
		if len(r) != 1 || r[0].ID != uint64(want) {
			t.Fatalf("owner %d has %+v", i, r)
		}
		if records, err := a.Get(t.Context(), &r[0].Chunks[0]); err != nil ||
			!bytes.Equal(records, bytes.Repeat([]byte{want}, 1000)) {
			t.Errorf("%d bytes, %v", len(records), err)
		}
	}
}

// Errors identify the file that is missing, corrupt or of an unknown format.
func TestArchiveReportsCorruption(t *testing.T) {
	for name, test := range map[string]struct {
		spoil func(t *testing.T, path string, chunk string)
		kind  fault.Kind
	}{
		"a chunk is missing": {func(t *testing.T, _, chunk string) { must(t, os.Remove(chunk)) }, fault.NotFound},
		"a chunk is cut":     {func(t *testing.T, _, chunk string) { must(t, os.Truncate(chunk, 10)) }, fault.Corrupt},
		"a chunk of another": {func(t *testing.T, path, chunk string) {
			all, err := filepath.Glob(filepath.Join(path, "chunks", "*", "*.zst"))
			must(t, err)
			for _, other := range all {
				if other != chunk {
					must(t, os.Rename(other, chunk))
				}
			}
		}, fault.Corrupt},
	} {
		t.Run(name, func(t *testing.T) {
			a, path, m := made(t)
			c := &m.Ranges[0].Chunks[0]
			test.spoil(t, path, filepath.Join(path, c.path()))
			if _, err := a.Get(t.Context(), c); fault.KindOf(err) != test.kind ||
				!strings.Contains(err.Error(), c.Sum) {
				t.Errorf("got %v", err)
			}
		})
	}
	a, path, m := made(t)
	file := filepath.Join(path, "backups", b1+".json")
	text, err := os.ReadFile(file)
	must(t, err)
	must(t, os.WriteFile(file, bytes.Replace(text, []byte(`"revision":7`), []byte(`"revision":8`), 1), 0o600))
	if _, err := a.Read(t.Context(), b1); fault.KindOf(err) != fault.Corrupt {
		t.Errorf("a changed manifest: %v", err)
	}
	if _, err := a.Read(t.Context(), b2); fault.KindOf(err) != fault.NotFound {
		t.Errorf("no such backup: %v", err)
	}
	later := encode(&Manifest{Format: Format + 1, Name: m.Name})
	if _, err := decode(b1, later); fault.KindOf(err) != fault.Unimplemented {
		t.Errorf("a later format: %v", err)
	}
}

// File system errors have a remedy.
func TestDirErrorsHaveRemedies(t *testing.T) {
	d := &dir{"/mnt/backups"}
	for cause, kind := range map[error]fault.Kind{
		syscall.EACCES: fault.PermissionDenied, syscall.EROFS: fault.PermissionDenied, syscall.ENOSPC: fault.DiskFull,
		syscall.EDQUOT:  fault.DiskFull,
		syscall.ENOTDIR: fault.Invalid, syscall.EIO: fault.Unavailable,
	} {
		err := d.explain(&os.PathError{Op: "write", Path: d.path, Err: cause})
		if fault.KindOf(err) != kind || fault.As(err).Remedy == "" || !strings.Contains(err.Error(), d.path) {
			t.Errorf("%v: %v", cause, err)
		}
	}
	a, err := Open(filepath.Join(os.DevNull, "backups"))
	must(t, err)
	if _, err := a.Begin(t.Context(), b1, time.Now()); fault.KindOf(err) != fault.Invalid {
		t.Errorf("got %v", err)
	}
}

func must(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// A crafted manifest cannot refer to files outside the archive.
func FuzzManifest(f *testing.F) {
	_, _, m := made(f)
	f.Add(encode(m))
	m.Ranges[0].Chunks[0].Backup = "../.."
	f.Add(encode(m))
	f.Fuzz(func(t *testing.T, text []byte) {
		m, err := decode(b1, text)
		if err != nil {
			return
		}
		for _, r := range m.Ranges {
			for _, c := range r.Chunks {
				if !filepath.IsLocal(c.path()) || strings.Count(c.path(), "/") != 2 {
					t.Errorf("a chunk at %q", c.path())
				}
			}
		}
	})
}
