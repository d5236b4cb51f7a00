package main

import (
	"math"
	"testing"
)

func TestParseLiveHeapScalesSamplesAndOmitsPebbleCaches(t *testing.T) {
	const profile = `heap profile: 4: 83886208 [9: 83886528] @ heap/1048576
1: 67108864 [1: 67108864] @ 0x1
#	0x1	github.com/cockroachdb/pebble/v2/internal/manual.New+0x1	manual_nocgo.go:17

1: 16777216 [1: 16777216] @ 0x2
#	0x2	main.large+0x1	main.go:1

2: 128 [2: 128] @ 0x3
#	0x3	main.small+0x1	main.go:2

0: 0 [5: 320] @ 0x4
#	0x4	main.freed+0x1	main.go:3


# runtime.MemStats
# Alloc = 1
`
	// A large object is always sampled, and each sample of a small one represents 512 KiB.
	if got, err := parseLiveHeap(profile); err != nil || math.Abs(got-17<<20) > 1000 {
		t.Errorf("got %.0f, %v; want 17 MiB", got, err)
	}
	if _, err := parseLiveHeap("404 page not found\n"); err == nil {
		t.Error("a response that is not a profile was accepted")
	}
}
