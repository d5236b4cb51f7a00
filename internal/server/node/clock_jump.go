package node

import (
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

const (
	// maxClockJump is the largest forward jump of the machine's clock that a running node follows.
	// It must follow smaller ones, because a resumed virtual machine looks the same.
	maxClockJump = 7 * 24 * time.Hour
	// wallPrecisionMS is the change of the machine's clock that jumpGuard does not track.
	wallPrecisionMS = 10
)

// jumpGuard reads the machine's wall clock, and ignores it while it is more than maxClockJump
// beyond the latest time that the node has accepted (T6). It follows every jump backwards, because
// that may be a correction, and cannot move the cluster's time.
//
// The guard compares origins. An origin is wall time minus monotonic time, in milliseconds. It
// changes only if the wall clock is set, because monotonic time includes suspends.
type jumpGuard struct {
	machine func() time.Time
	mono    func() clock.Mono
	logger  *slog.Logger

	origin    atomic.Int64 // of the last accepted reading
	ignoredMS atomic.Int64 // the size of the jump that the guard ignores, or 0

	mu           sync.Mutex
	latestOrigin int64
}

func newJumpGuard(machine func() time.Time, mono func() clock.Mono, logger *slog.Logger) *jumpGuard {
	g := &jumpGuard{machine: machine, mono: mono, logger: logger}
	_, g.latestOrigin = g.read()
	g.origin.Store(g.latestOrigin)
	return g
}

// read reads the wall clock first, so that a pause between the readings cannot look like a jump
// forward.
func (g *jumpGuard) read() (wall time.Time, origin int64) {
	wall = g.machine()
	return wall, g.originOf(wall.UnixMilli())
}

func (g *jumpGuard) originOf(ms int64) int64 { return ms - time.Duration(g.mono()).Milliseconds() }

// now returns the machine's time without an ignored jump.
func (g *jumpGuard) now() time.Time {
	wall, origin := g.read()
	if change := origin - g.origin.Load(); max(change, -change) <= wallPrecisionMS && g.ignoredMS.Load() == 0 {
		return wall
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	wall, origin = g.read() // The first reading may be older than the state.
	if origin-g.latestOrigin > maxClockJump.Milliseconds() {
		jumpMS := origin - g.origin.Load()
		if g.ignoredMS.Swap(jumpMS) == 0 {
			g.logger.Error("this machine's clock " + jumpText(jumpMS))
		}
		return time.UnixMilli(wall.UnixMilli() - jumpMS)
	}
	g.origin.Store(origin)
	g.latestOrigin = max(g.latestOrigin, origin)
	if g.ignoredMS.Swap(0) != 0 {
		g.logger.Info("the node follows this machine's clock again")
	}
	return wall
}

// ignoredJumpMS returns the size of the jump that the guard ignores now, or 0.
func (g *jumpGuard) ignoredJumpMS() int64 {
	g.now()
	return g.ignoredMS.Load()
}

// accept lets the clock catch up with a time that the cluster has already reached. A machine may
// have started with a clock that was years behind.
func (g *jumpGuard) accept(ms int64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.latestOrigin = max(g.latestOrigin, g.originOf(ms))
}

// jumpText describes an ignored jump. It completes a sentence that starts with the clock.
func jumpText(ms int64) string {
	const dayMS = 24 * 3600 * 1000
	return fmt.Sprintf("has jumped %.0f days ahead, and the node does not follow it; correct the clock, or restart "+
		"the node if the new time is right", float64(ms)/dayMS)
}
