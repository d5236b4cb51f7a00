package client

import (
	"regexp"
	"testing"
)

func TestNewJobIDIsAnIncreasingUUIDWithoutHyphens(t *testing.T) {
	form := regexp.MustCompile(`^[0-9a-f]{12}7[0-9a-f]{19}$`)
	last := ""
	for range 100 {
		id := newJobID()
		if !form.MatchString(id) || id <= last {
			t.Fatalf("%q follows %q", id, last)
		}
		last = id
	}
}
