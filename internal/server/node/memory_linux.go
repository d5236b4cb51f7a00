package node

import (
	"fmt"
	"os"
)

// rssBytes returns the process's resident set size, or 0 if it is unknown.
func rssBytes() uint64 {
	var size, resident uint64 // in pages
	b, _ := os.ReadFile("/proc/self/statm")
	_, _ = fmt.Sscan(string(b), &size, &resident) // leaves 0 if the file could not be read
	return resident * uint64(os.Getpagesize())
}
