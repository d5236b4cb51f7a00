package node

import (
	"time"

	"golang.org/x/sys/unix"
)

// sinceBoot returns a function that reads mach_continuous_time. That clock keeps running while the
// machine is suspended, unlike CLOCK_UPTIME_RAW, which Go uses. sinceBoot returns nil if the clock
// is unavailable.
func sinceBoot() func() time.Duration {
	var now unix.Timespec
	if unix.ClockGettime(unix.CLOCK_MONOTONIC_RAW, &now) != nil {
		return nil
	}
	return func() time.Duration {
		var now unix.Timespec
		_ = unix.ClockGettime(unix.CLOCK_MONOTONIC_RAW, &now) // cannot fail, because the same call succeeded above
		return time.Duration(now.Nano())
	}
}
