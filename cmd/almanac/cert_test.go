package main

import (
	"path/filepath"
	"strings"
	"testing"
)

func TestCert(t *testing.T) {
	s := newShell(t)
	dir := filepath.Join(t.TempDir(), "certs")
	for _, x := range []struct{ args, file, says string }{
		{"ca", "ca.crt", "almanac CA of "},
		{"node|db-1|10.0.0.1", "db-1/tls.crt", `"subject":"node","names":["db-1","10.0.0.1"],"not_after_ms":`},
		{"user|ada", "ada/tls.crt", `"subject":"ada","names":[],"not_after_ms":`},
	} {
		made := s.ok(append([]string{"cert", "--certs", dir, "-o", "json"}, strings.Split(x.args, "|")...)...)
		file := filepath.Join(dir, x.file)
		if shown := s.ok("cert", "show", file, "-o", "json"); made != shown || !strings.Contains(shown, x.says) {
			t.Errorf("%s: %s, then %s", x.args, made, shown)
		}
	}
	for args, says := range map[string]string{"ca": "already contains a CA", "user|node": "not a valid user name"} {
		if r := s.run(append([]string{"cert", "--certs", dir}, strings.Split(args, "|")...)...); r.code != 1 ||
			!strings.Contains(r.err, says) {
			t.Errorf("%s: exit %d, %s", args, r.code, r.err)
		}
	}
}
