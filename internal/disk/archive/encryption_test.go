package archive

import (
	"bytes"
	"encoding/hex"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
)

func newKey(t testing.TB) (*Key, string) {
	t.Helper()
	text, err := GenerateKey()
	must(t, err)
	key, err := ParseKey(text)
	must(t, err)
	return key, text
}

func openWith(t *testing.T, location string, key *Key) (*Archive, error) {
	t.Helper()
	a, err := Open(location)
	must(t, err)
	_, err = a.UseKey(t.Context(), key)
	return a, err
}

// saveEncrypted stores a backup with one chunk for each of the given contents, and reuses known
// chunks.
func saveEncrypted(
	t *testing.T, location string, key *Key, at time.Time, contents ...string,
) (*Archive, *Manifest, uint64) {
	t.Helper()
	a, err := openWith(t, location, key)
	must(t, err)
	s, err := a.Begin(t.Context(), Name(at, 1), at)
	must(t, err)
	m := &Manifest{Revision: uint64(at.Unix()), Made: at, Owners: []Owner{{Keyspace: "secret name", ID: 3}}}
	for i, content := range contents {
		id := uint64(i + 1)
		c, sum := s.KnownChunk(id, nil)
		if !bytes.Equal(sum, sumOf([]byte(content))) {
			c, err = s.Put(t.Context(), id, nil, []byte(content))
			must(t, err)
		}
		m.Ranges = append(m.Ranges, Range{ID: id, Keyspace: 3, Chunks: []Chunk{c}})
	}
	if done, err := s.Finish(t.Context(), m, at); err != nil || !done {
		t.Fatal(done, err)
	}
	return a, m, s.Sent()
}

func TestEncryptedBackupsAreIncrementalAndRevealNothing(t *testing.T) {
	dir, now := t.TempDir(), time.Now()
	key, _ := newKey(t)
	saveEncrypted(t, dir, key, now.Add(-time.Hour), "secret one", "secret two")
	if _, _, sent := saveEncrypted(t, dir, key, now.Add(-time.Minute), "secret one", "secret two"); sent != 0 {
		t.Errorf("an unchanged backup sent %d bytes", sent)
	}
	a, _, _ := saveEncrypted(t, dir, key, now, "secret one", "secret three")
	must(t, fs.WalkDir(os.DirFS(dir), ".", func(name string, d fs.DirEntry, err error) error {
		data, _ := os.ReadFile(filepath.Join(dir, name))
		for _, hidden := range []string{"secret", hex.EncodeToString(sumOf([]byte("secret one")))} {
			if strings.Contains(name+string(data), hidden) {
				t.Errorf("%s reveals %q", name, hidden)
			}
		}
		return err
	}))
	pruned, err := a.Prune(t.Context(), now, now.Add(2*gracePeriod))
	if err != nil || len(pruned.Backups) != 2 || pruned.Bytes == 0 {
		t.Fatalf("pruned %+v, %v", pruned, err)
	}
	m, err := a.Read(t.Context(), "")
	must(t, err)
	for i, want := range []string{"secret one", "secret three"} {
		if got, err := a.Get(t.Context(), &m.Ranges[i].Chunks[0]); err != nil || string(got) != want {
			t.Errorf("read %q, %v; want %q", got, err, want)
		}
	}
}

func TestLocationIsEncryptedWithOneKeyOrNotAtAll(t *testing.T) {
	key, _ := newKey(t)
	other, _ := newKey(t)
	encrypted, unmarked, interrupted := t.TempDir(), t.TempDir(), t.TempDir()
	saveEncrypted(t, encrypted, key, time.Now(), "x")
	saveEncrypted(t, unmarked, key, time.Now(), "x")
	must(t, os.Remove(filepath.Join(unmarked, marker)))
	_, m, _ := saveEncrypted(t, interrupted, nil, time.Now(), "x")
	must(t, os.Remove(filepath.Join(interrupted, manifests, m.Name+".json")))
	_, plain, _ := made(t)
	emptied := t.TempDir()
	_, m, _ = saveEncrypted(t, emptied, key, time.Now(), "x")
	must(t, os.Truncate(filepath.Join(emptied, encryptedFolder, manifests, m.Name+".json"), 0))
	for _, test := range []struct {
		location string
		key      *Key
		want     string
	}{
		{encrypted, nil, "are encrypted"},
		{unmarked, nil, "are encrypted"},
		{encrypted, other, "does not decrypt"},
		{emptied, other, "does not decrypt"},
		{filepath.Join(encrypted, encryptedFolder), key, "is encrypted"},
		{plain, key, "is not encrypted"},
		{interrupted, key, "is not encrypted"},
		{filepath.Join(encrypted, encryptedFolder), nil, "is encrypted"},
	} {
		a, err := openWith(t, test.location, test.key)
		if err == nil {
			_, err = a.Begin(t.Context(), b1, time.Now())
		}
		if fault.KindOf(err) != fault.Invalid || !strings.Contains(err.Error(), test.want) {
			t.Errorf("%s: got %v, want %q", test.location, err, test.want)
		}
	}
}

func TestEncryptedBackupDetectsTampering(t *testing.T) {
	key, _ := newKey(t)
	for name, change := range map[string]func(own, other []byte) []byte{
		"flipped":   func(own, _ []byte) []byte { own[len(own)-1]++; return own },
		"truncated": func(own, _ []byte) []byte { return own[:len(own)/2] },
		"emptied":   func(_, _ []byte) []byte { return nil },
		"exchanged": func(_, other []byte) []byte { return other },
	} {
		dir := t.TempDir()
		a, m, _ := saveEncrypted(t, dir, key, time.Now(), "one", "two")
		chunk := &m.Ranges[0].Chunks[0]
		other, err := os.ReadFile(filepath.Join(dir, encryptedFolder, m.Ranges[1].Chunks[0].path()))
		must(t, err)
		for _, file := range []string{chunk.path(), manifests + m.Name + ".json"} {
			path := filepath.Join(dir, encryptedFolder, file)
			own, err := os.ReadFile(path)
			must(t, err)
			must(t, os.WriteFile(path, change(own, other), 0o600))
		}
		_, chunkErr := a.Get(t.Context(), chunk)
		_, manifestErr := a.Read(t.Context(), m.Name)
		if fault.KindOf(chunkErr) != fault.Corrupt || fault.KindOf(manifestErr) != fault.Corrupt {
			t.Errorf("%s: the chunk yields %v, and the manifest %v", name, chunkErr, manifestErr)
		}
	}
}

func TestEncryptedBackupDetectsAnExchangedManifest(t *testing.T) {
	dir := t.TempDir()
	key, _ := newKey(t)
	_, old, _ := saveEncrypted(t, dir, key, time.Now().Add(-time.Hour), "old")
	a, latest, _ := saveEncrypted(t, dir, key, time.Now(), "new")
	folder := filepath.Join(dir, encryptedFolder, manifests)
	must(t, os.Rename(filepath.Join(folder, old.Name+".json"), filepath.Join(folder, latest.Name+".json")))
	if _, err := a.Read(t.Context(), latest.Name); fault.KindOf(err) != fault.Corrupt {
		t.Errorf("got %v", err)
	}
	if _, err := a.Read(t.Context(), "other"); !strings.Contains(fault.As(err).Remedy, "--key-file") {
		t.Errorf("the remedy omits the key: %v", fault.As(err).Remedy)
	}
}

// Three first backups start at the same time, with different keys or none. Only one succeeds.
func TestConcurrentFirstBackupsAgreeOnTheKey(t *testing.T) {
	dir, now := t.TempDir(), time.Now()
	key, _ := newKey(t)
	other, _ := newKey(t)
	loser, err := openWith(t, dir, other)
	must(t, err)
	plain, err := openWith(t, dir, nil)
	must(t, err)
	unencrypted, err := plain.Begin(t.Context(), b1, now)
	must(t, err)
	saveEncrypted(t, dir, key, now, "x")
	if _, err := loser.Begin(t.Context(), b1, now); err == nil {
		t.Error("a backup with another key began")
	}
	if done, _ := unencrypted.Finish(t.Context(), &Manifest{}, now); done {
		t.Error("an unencrypted backup finished")
	}
}

func TestParseKey(t *testing.T) {
	key, text := newKey(t)
	for _, file := range []string{
		text, " " + text + " \r\n\r\n", "# created: today\r# public key: age1x\r" + text, strings.ToLower(text),
	} {
		if got, err := ParseKey(file); err != nil || got.identity.String() != text {
			t.Errorf("%q: %v", file, err)
		}
	}
	for file, want := range map[string]string{
		"\n# nothing\n":                   "no key",
		text + "\n" + text:                "exactly one",
		text[:len(text)-1]:                "incomplete",
		"hunter2":                         "does not begin",
		key.identity.Recipient().String(): "public key",
	} {
		if _, err := ParseKey(file); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%q: got %v, want %q", file, err, want)
		}
	}
}

func FuzzParseKey(f *testing.F) {
	_, text := newKey(f)
	f.Add("# comment\r\n" + text)
	f.Fuzz(func(t *testing.T, text string) {
		if key, err := ParseKey(text); err == nil && !strings.Contains(strings.ToUpper(text), key.identity.String()) {
			t.Errorf("%q does not contain its key", text)
		}
	})
}
