package bootstrap

import (
	"fmt"
	"testing"
)

func TestParseJoin(t *testing.T) {
	for value, want := range map[string]string{
		"a:1":                       "[a:1] []",
		"dns:7401":                  "[dns:7401] []",
		"dns:a.example:1":           "[] [{ a.example 1}]",
		"DNS:///a.example:1":        "[] [{ a.example 1}]",
		"dns://10.0.0.1:8600/a:1":   "[] [{10.0.0.1:8600 a 1}]",
		"dns://[::1]/a:1":           "[] [{[::1]:53 a 1}]",
		"dns:a.example":             "",
		"dns:a.example:0":           "",
		"dns://a.example:7401":      "",
		"dns://10.0.0.1:port/a.b:1": "",
		"dns:":                      "",
	} {
		peers, lookups, err := ParseJoin([]string{value})
		if got := fmt.Sprint(peers, lookups); (err != nil) != (want == "") || err == nil && got != want {
			t.Errorf("%s: got %s, %v; want %q", value, got, err, want)
		}
	}
}

func FuzzParseJoin(f *testing.F) {
	f.Add("dns://10.0.0.1:8600/a:1")
	f.Fuzz(func(t *testing.T, value string) {
		peers, lookups, err := ParseJoin([]string{value})
		if err == nil && len(peers)+len(lookups) != 1 || len(lookups) == 1 && (lookups[0].Name == "" || lookups[0].Port == "") {
			t.Errorf("%q gives %v and %v", value, peers, lookups)
		}
	})
}
