package main

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/text/encoding/unicode"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// utf16 encodes a text as Windows programs do.
func utf16(t testing.TB, text string, order unicode.Endianness, mark unicode.BOMPolicy) string {
	t.Helper()
	out, err := unicode.UTF16(order, mark).NewEncoder().String(text)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// A file of events parses the same in every common encoding and line-ending style.
func TestEventFileAcceptsCommonEncodings(t *testing.T) {
	const clean = `{"payload":"für Ada","id":"a","at":"2100-01-01T00:00:00+00:00"}` + "\n" +
		`{"payload":"two","id":"b","at":4102444800000}` + "\n"
	windows := strings.ReplaceAll(clean, "\n", "\r\n")
	for name, text := range map[string]string{
		"clean":                 clean,
		"no last line end":      strings.TrimSpace(clean),
		"Windows' line ends":    windows,
		"blank lines":           "\n \t\r\n" + strings.ReplaceAll(clean, "\n", "\n\n\u00a0\n"),
		"byte-order mark":       "\ufeff" + windows,
		"PowerShell's >":        utf16(t, windows, unicode.LittleEndian, unicode.UseBOM),
		"UTF-16, big end first": utf16(t, windows, unicode.BigEndian, unicode.UseBOM),
		".NET's escapes":        strings.ReplaceAll(clean, "+00:00", `\u002B00:00`),
		".NET's nulls": strings.ReplaceAll(clean, `"id":`,
			`"key":null,"in":null,"headers":null,"replace":null,"expect_last":null,"id":`),
		"numbers with a point": strings.ReplaceAll(clean, "4102444800000", "4102444800000.0"),
		"names in capitals": strings.ReplaceAll(strings.ReplaceAll(clean, `"payload"`, `"Payload"`),
			`"at"`, `"At"`),
	} {
		t.Run(name, func(t *testing.T) {
			s := newShell(t)
			s.ok("topic", "create", "t", "--partitions", "1")
			path := filepath.Join(t.TempDir(), "events")
			if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
			s.ok("event", "publish", "t", "--file", path)
			const want = "t/0 4102444800000-0 due Fri 2100-01-01 00:00:00.000 UTC id=a für Ada\nt/0 4102444800000-1 " +
				"due Fri 2100-01-01 00:00:00.000 UTC id=b two\n"
			if out := s.ok("event", "list", "t", "--tz", "UTC"); out != want {
				t.Errorf("the topic has\n%s", out)
			}
		})
	}
}

func TestEventFileNamesUnsupportedEncoding(t *testing.T) {
	const line = `{"payload":"für Ada"}` + "\n"
	s := newShell(t)
	s.ok("topic", "create", "t")
	marked := utf16(t, line, unicode.LittleEndian, unicode.UseBOM)
	for text, want := range map[string]string{
		utf16(t, line, unicode.LittleEndian, unicode.IgnoreBOM): "line 1: the text contains zero bytes",
		utf16(t, line, unicode.BigEndian, unicode.IgnoreBOM):    "UTF-16 without a byte order mark",
		strings.Replace(line, "ü", "\xfc", 1):                   "line 1: the text is not valid UTF-8",
		strings.Replace(marked, "\xfc\x00", "\x3d\xd8", 1):      "line 1: the text is not valid UTF-16",
		"\ufeff" + line + "\ufeff" + line:                       "line 2: the text contains a stray byte order mark",
	} {
		r := s.input(text, "event", "publish", "t", "--atomic", "--file", "-")
		if r.code != cli.ExitUsage || !strings.Contains(r.err, want) {
			t.Errorf("%q: got %+v, want %q", text, r, want)
		}
	}
	s.want(s.ok("event", "list", "t"), "")
}

func TestFilesWithoutEvents(t *testing.T) {
	s := newShell(t)
	s.ok("topic", "create", "t")
	for _, text := range []string{"", "\n", "\ufeff\r\n"} {
		if r := s.input(text, "event", "publish", "t", "--file", "-"); r.code != cli.ExitDone ||
			r.err != "the file has no events\n" {
			t.Errorf("%q: %+v", text, r)
		}
	}
	if r := s.input("\x1f\x8b\x08\x00\x00\x00\x00\x00", "event", "publish", "t", "--file",
		"-"); r.code != cli.ExitUsage || !strings.Contains(r.err, "compressed with gzip") ||
		!strings.Contains(r.err, "gunzip") {
		t.Errorf("got %+v", r)
	}
}

// An import that stops at a bad line reports how many events it published, and where to resume.
// Resuming there duplicates no event.
func TestPublishFileResumesAfterBadLine(t *testing.T) {
	s := newShell(t)
	s.ok("topic", "create", "t")
	const lines = 2500
	var file strings.Builder
	for i := 1; i <= lines; i++ {
		fmt.Fprintf(&file, `{"payload":"%d","in":"1h"}`+"\n", i)
	}
	broken := strings.Replace(file.String(), `{"payload":"1800"`, `{"payload":1800`, 1)
	r := s.input(broken, "event", "publish", "t", "--file", "-", "-o", "json")
	if r.code != cli.ExitError || !strings.Contains(r.err, "line 1800: ") || !strings.Contains(r.err, "/payload") ||
		!strings.Contains(r.err, "published so far: 1799 events of the file") ||
		!strings.Contains(r.err, "--from-line 1800") {
		t.Errorf("exit %d, %s", r.code, r.err)
	}
	if r := s.input(file.String(), "event", "publish", "t", "--file", "-", "--from-line",
		"1800"); r.code != cli.ExitDone {
		t.Errorf("exit %d, %s", r.code, r.err)
	}
	if n := strings.Count(s.ok("event", "list", "t"), "\n"); n != lines {
		t.Errorf("the topic has %d events", n)
	}
	if r := s.input("{", "event", "publish", "t", "--file", "-"); r.code != cli.ExitUsage ||
		strings.Contains(r.err, "--from-line") {
		t.Errorf("the first line is bad: exit %d, %s", r.code, r.err)
	}
}

func TestAtomicPublishRejectsFileWithBadLine(t *testing.T) {
	s := newShell(t)
	s.ok("topic", "create", "t")
	r := s.input(`{"payload":"x","key":"k","in":"1h"}`+"\nx\n", "event", "publish", "t", "--atomic", "--file", "-")
	if out := s.ok("event", "list", "t"); r.code != cli.ExitUsage || !strings.Contains(r.err, "line 2") || out != "" {
		t.Errorf("got %+v; the topic has %s", r, out)
	}
}
