package audit

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/leaktest"
)

func TestMain(m *testing.M) { leaktest.Main(m) }

func now() time.Time { return time.UnixMilli(0) }

func want(t *testing.T, got, lines string) {
	t.Helper()
	if got = strings.ReplaceAll(got, `"time":"1970-01-01T00:00:00.000Z",`, ""); got != lines {
		t.Errorf("got\n%swant\n%s", got, lines)
	}
}

func TestLogCountsIdenticalDenials(t *testing.T) {
	var out strings.Builder
	l := New(&out, now)
	ann := Entry{User: "ann", Needs: "read:shop/a", Outcome: Refused}
	for range 3 {
		l.Add(ann)
		l.Add(Entry{User: "root", Request: `{"name":"ann"}`, Outcome: Done})
	}
	l.FlushRepeats()
	l.Add(ann)
	l.FlushRepeats()
	l.FlushRepeats() // a minute without refusals
	l.Add(ann)
	changed := `{"user":"root","outcome":"done","request":{"name":"ann"}}` + "\n"
	refused := `{"user":"ann","needs":"read:shop/a","outcome":"refused"`
	want(t, out.String(), refused+"}\n"+changed+changed+changed+refused+`,"times":2}`+"\n"+
		refused+`,"times":1}`+"\n"+refused+"}\n")
}

// An attacker who tries many user names exhausts neither memory nor disk space.
func TestLogAggregatesExcessDenials(t *testing.T) {
	var out strings.Builder
	l := New(&out, now)
	for i := range maxFailureKinds + 5 {
		l.Add(Entry{User: fmt.Sprint(i, strings.Repeat("x", 2*maxFieldBytes)), Outcome: Refused})
	}
	if lines := strings.Count(out.String(), "\n"); lines != maxFailureKinds || out.Len() > lines*(maxFieldBytes+100) {
		t.Errorf("%d lines with %d bytes", lines, out.Len())
	}
	out.Reset()
	l.FlushRepeats()
	want(t, out.String(), `{"outcome":"refused","times":5}`+"\n")
}

// The file may be renamed at any time. While it cannot be written, Failed is called only once.
func TestFileSurvivesRotationAndWriteErrors(t *testing.T) {
	path := filepath.Join(t.TempDir(), "audit")
	failures := 0
	f := &File{Path: path, Failed: func(error) { failures++ }}
	write := func(text string, ok bool) {
		t.Helper()
		if _, err := f.Write([]byte(text)); (err == nil) != ok {
			t.Errorf("%s: %v", text, err)
		}
	}
	read := func(path, text string) {
		t.Helper()
		if b, err := os.ReadFile(path); err != nil || string(b) != text {
			t.Errorf("%s has %q, %v", path, b, err)
		}
	}
	write("1\n", true)
	write("2\n", true)
	if err := os.Rename(path, path+".1"); err != nil {
		t.Fatal(err)
	}
	write("3\n", true)
	read(path+".1", "1\n2\n")
	read(path, "3\n")
	if err := os.Remove(path); err != nil {
		t.Fatal(err)
	}
	if err := os.Mkdir(path, 0o700); err != nil {
		t.Fatal(err)
	}
	write("4\n", false)
	write("5\n", false)
	if err := os.Remove(path); err != nil {
		t.Fatal(err)
	}
	write("6\n", true)
	read(path, "6\n")
	if failures != 1 {
		t.Errorf("%d failures", failures)
	}
}
