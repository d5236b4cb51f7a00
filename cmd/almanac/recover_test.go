package main

import (
	"os"
	"regexp"
	"strings"
	"testing"
)

// script runs the lines of a shell script that uses no other syntax than ">" and "&&".
func (s *shell) script(text string) {
	for line := range strings.Lines(strings.ReplaceAll(text, "&&\n", "&&")) {
		for command := range strings.SplitSeq(line, "&&") {
			command, file, redirected := strings.Cut(command, ">")
			r := s.run(strings.Fields(command)[1:]...)
			if redirected {
				if err := os.WriteFile(strings.TrimSpace(file), []byte(r.out), 0o600); err != nil {
					s.t.Fatal(err)
				}
			}
			if r.code != 0 {
				break
			}
		}
	}
}

func TestManualRecoversExactValueOfDeletedKey(t *testing.T) {
	page, err := os.ReadFile("../../docs/developing/keys.md")
	if err != nil {
		t.Fatal(err)
	}
	recipe := regexp.MustCompile("(?s)## Recover deleted keys.*?```sh\n(.*?)```").FindStringSubmatch(string(page))[1]
	t.Chdir(t.TempDir())
	s := newShell(t)
	s.ok("keyspace", "create", "orders")
	orders := s.node().Client().WithKeyspace("orders")
	for _, value := range []string{`{"total":12}`, "", "line\r\n", "\ufeff\x00\x1b[2J\xff\n\xe2"} {
		written := digits.FindString(s.ok("kv", "put", "order/17", value, "--keyspace", "orders"))
		s.ok("kv", "del", "order/17", "--keyspace", "orders")
		tooLate := digits.FindString(s.ok("kv", "put", "other", "", "--keyspace", "orders"))

		s.script(strings.ReplaceAll(recipe, "REVISION", tooLate)) // It must not store an empty value.
		s.script(strings.ReplaceAll(recipe, "REVISION", written))
		got, err := orders.Get(t.Context(), []byte("order/17"))
		if err != nil || got == nil || string(got.Value) != value {
			t.Errorf("%q is recovered as %+v, %v", value, got, err)
		}
	}
}
