package node

import (
	"fmt"
	"os"
	"testing"
	"time"
)

// The kernel's uptime includes the time that the machine was suspended.
func TestClockMatchesKernelUptime(t *testing.T) {
	now := sinceBoot()
	if now == nil {
		t.Fatal("this machine tells no time since its boot")
	}
	uptime := func() time.Duration {
		b, err := os.ReadFile("/proc/uptime")
		if err != nil {
			t.Fatal(err)
		}
		var seconds float64
		if _, err := fmt.Sscan(string(b), &seconds); err != nil {
			t.Fatal(err)
		}
		return time.Duration(seconds * float64(time.Second))
	}
	const grain = 10 * time.Millisecond // of what the kernel prints
	if before, got, after := uptime(), now(), uptime(); got < before || got > after+grain {
		t.Errorf("the clock shows %v between the kernel's %v and %v", got, before, after)
	}
}
