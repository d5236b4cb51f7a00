package node

import (
	"runtime"
	"testing"
	"time"
)

func TestSpareCPUs(t *testing.T) {
	before := usage{at: time.Unix(100, 0), idle: 500, own: 50}
	for _, x := range []struct {
		what      string
		idle, own float64 // in 2 s
		allowed   int
		want      float64
	}{
		{"an idle machine", 16, 0, 8, 8},
		{"a machine that others keep busy", 0.5, 1, 8, 0.25},
		{"a busy container on an idle machine", 120, 3.5, 2, 0.25},
		{"a container that has taken more than its share for a moment", 120, 5, 2, 0},
	} {
		now := usage{before.at.Add(2 * time.Second), before.idle + x.idle, before.own + x.own}
		if got := now.spareSince(before, x.allowed); got != x.want {
			t.Errorf("%s has %v processors to spare, not %v", x.what, got, x.want)
		}
	}
	if u, err := readUsage(); runtime.GOOS == "linux" && (err != nil || u.idle <= 0) {
		t.Errorf("the kernel says %+v, %v", u, err)
	}
}
