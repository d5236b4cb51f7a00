package client

import (
	"fmt"
	"math/rand/v2"
	"time"
)

// newJobID returns 32 hexadecimal digits: the time in milliseconds, and 80 random bits.
func newJobID() string {
	return fmt.Sprintf("%012x%04x%016x", time.Now().UnixMilli(), rand.N(1<<16), rand.Uint64())
}
