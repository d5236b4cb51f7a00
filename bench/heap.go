package main

import (
	"context"
	"fmt"
	"math"
	"strings"
	"time"
)

// memoryUse holds two measures of memory, in bytes. Each is the highest value of any node.
type memoryUse struct {
	heap     float64 // see parseLiveHeap
	resident float64
}

// idleMemory waits for the given duration, and then measures the memory of the nodes.
func (c *cluster) idleMemory(ctx context.Context, idle time.Duration) (memoryUse, error) {
	if !pause(ctx, idle) {
		return memoryUse{}, ctx.Err()
	}
	resident, err := c.maxResidentMemory()
	if err != nil {
		return memoryUse{}, err
	}
	use := memoryUse{resident: float64(resident)}
	for _, address := range c.http {
		var profile string
		for range 2 { // a sync.Pool keeps its objects through one garbage collection
			if profile, err = get(ctx, "http://"+address+"/debug/pprof/heap?gc=1&debug=1"); err != nil {
				return use, err
			}
		}
		heap, err := parseLiveHeap(profile)
		if err != nil {
			return use, fmt.Errorf("the node at %s: %w", address, err)
		}
		use.heap = max(use.heap, heap)
	}
	return use, nil
}

// parseLiveHeap estimates the live Go heap from a heap profile in text format, in bytes. The
// profile is sampled, so the estimate can be off by a few MB.
//
// It omits Pebble's block cache and memtables. Without cgo they are part of the Go heap, and any
// kind of data fills them up to their fixed budgets.
func parseLiveHeap(profile string) (float64, error) {
	header, rest, _ := strings.Cut(profile, "\n")
	_, period, _ := strings.Cut(header, "@ heap/")
	var interval float64 // average number of bytes between samples
	if _, err := fmt.Sscan(period, &interval); err != nil || interval <= 0 {
		return 0, fmt.Errorf("the heap profile has an invalid header: %.200q", header)
	}
	interval /= 2 // the header has twice the value, for historical reasons
	var sum float64
	for record := range strings.SplitSeq(rest, "\n\n") {
		var objects, bytes float64
		if _, err := fmt.Sscanf(record, "%f: %f", &objects, &bytes); err != nil || objects == 0 {
			continue
		}
		if strings.Contains(record, "/pebble/v2/internal/manual.") ||
			strings.Contains(record, "/pebble/v2/internal/cache.") {
			continue
		}
		// Like pprof, divide by the probability that an object of this size is sampled.
		sum += bytes / -math.Expm1(-bytes/objects/interval)
	}
	return sum, nil
}
