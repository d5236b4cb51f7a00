package datadir

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
)

func TestRootIsNeverCorruptOrOutdated(t *testing.T) {
	d := &Dir{path: t.TempDir()}
	path := filepath.Join(d.path, rootFile)
	if err := d.SaveRoot([]byte("record")); err != nil {
		t.Fatal(err)
	}
	if record, ok, err := d.Root(); string(record) != "record" || !ok || err != nil {
		t.Errorf("got %q, %v, %v", record, ok, err)
	}
	for _, text := range []string{"", "ab", "record1234"} {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		if _, _, err := d.Root(); fault.KindOf(err) != fault.Corrupt {
			t.Errorf("%q: got %v", text, err)
		}
	}
	if err := os.Mkdir(path+".tmp", 0o700); err != nil { // makes the next write fail
		t.Fatal(err)
	}
	if err := d.SaveRoot([]byte("newer")); err == nil {
		t.Error("the write succeeded")
	}
	if _, ok, err := d.Root(); ok || err != nil {
		t.Errorf("the previous record is still there: %v", err)
	}
}
