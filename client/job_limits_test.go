package client

import "testing"

func TestEventIgnoresInvalidAttempts(t *testing.T) {
	for value, want := range map[string]uint32{
		"1": 1, "1000000": 1_000_000, "": 0, "0": 0, "-1": 0, "+1": 0, "1.5": 0, "1000001": 0, "4294967297": 0,
	} {
		e := Event{Headers: []Header{{headerAttempts, []byte(value)}}}
		if got := e.ownAttempts(); got != want {
			t.Errorf("%q yields %d attempts, want %d", value, got, want)
		}
	}
}
