package main

import (
	"encoding/json"
	"strings"
	"testing"
	"unicode"
)

func TestJSONOutputHasOnlyASCII(t *testing.T) {
	t.Parallel()
	const text = "Grüße 🎉"
	s := newShell(t)
	s.ok("topic", "create", "t")
	s.ok("event", "publish", "t", text, "--key", text, "--header", "grüß="+text, "--in", "1h")
	s.ok("kv", "put", text, text)
	for _, args := range [][]string{{"event", "list", "t"}, {"kv", "scan"}, {"event", "list", "t", "--state", text}} {
		r := s.run(append(args, "-o", "json")...)
		printed := r.out + r.err
		if strings.ContainsFunc(printed, func(r rune) bool { return r > unicode.MaxASCII }) {
			t.Errorf("%q prints %s", args, printed)
		}
		var decoded struct{ Key, Error string }
		err := json.Unmarshal([]byte(printed), &decoded)
		if err != nil || !strings.Contains(decoded.Key+decoded.Error, text) {
			t.Errorf("%q prints %s: %v", args, printed, err)
		}
	}
}
