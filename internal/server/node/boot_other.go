//go:build !linux && !darwin

package node

import "time"

// sinceBoot returns nil. On this platform, Almanac has no access to a clock that keeps running
// while the machine is suspended.
func sinceBoot() func() time.Duration { return nil }
