//go:build !linux && !darwin

package node

import "time"

// sinceBoot returns nil, because Almanac supports no clock on this platform that keeps running
// while the machine is suspended.
func sinceBoot() func() time.Duration { return nil }
