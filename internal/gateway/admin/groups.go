package admin

import (
	"math"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
)

// maxTrackedGroups is of how many groups a node remembers the last hour. Others begin when one of these
// has been idle for that long.
const maxTrackedGroups = 180

// minutesPerHour is how many points the last hour of a group has.
const minutesPerHour = 60

type groupName struct{ topic, group string }

// groupHours have the last hour of groups.
type groupHours struct {
	mu     sync.Mutex
	minute int64 // number of the last one that has ended; only Sample changes it
	byName map[groupName]*groupHour
}

// groupHour is that of one group.
type groupHour struct {
	current wire.GroupMinute
	ended   [minutesPerHour]wire.GroupMinute // the oldest first
}

// get returns the hour of a group; nil if there is no room for one more. h.mu is held.
func (h *groupHours) get(name groupName) *groupHour {
	g := h.byName[name]
	if g == nil && len(h.byName) < maxTrackedGroups {
		g = new(groupHour)
		h.byName[name] = g
	}
	return g
}

// add counts what a client did.
func (h *groupHours) add(name groupName, delivered, acked int, late time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if g := h.get(name); g != nil {
		g.current.Delivered += uint32(delivered)
		g.current.Acked += uint32(acked)
		g.current.LateMS = max(g.current.LateMS, clampUint32(late.Milliseconds()))
	}
}

// finishMinute ends a minute, after which groups had this much to do.
func (h *groupHours) finishMinute(minute int64, lags []events.Backlog) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, b := range lags {
		if b.Group == "" || b.Lag == 0 {
			continue
		}
		if g := h.get(groupName{b.Topic, b.Group}); g != nil {
			g.current.Lag = clampUint32(int64(b.Lag))
		}
	}
	passed := minute - h.minute // above 1 if the machine slept
	if passed < 1 || passed > minutesPerHour {
		passed = minutesPerHour // this is the first sample, or time was corrected
	}
	for name, g := range h.byName {
		copy(g.ended[:], g.ended[passed:])
		clear(g.ended[minutesPerHour-passed:])
		g.ended[minutesPerHour-1], g.current = g.current, wire.GroupMinute{}
		if g.ended == [minutesPerHour]wire.GroupMinute{} {
			delete(h.byName, name)
		}
	}
	h.minute = minute
}

func clampUint32(n int64) uint32 { return uint32(min(max(0, n), math.MaxUint32)) }

// GroupHour returns the last hour of a group at this node, or of all groups of a topic.
func (s *Server) GroupHour(of *wire.GroupHourRequest) *wire.GroupHour {
	h := &s.groups
	h.mu.Lock()
	defer h.mu.Unlock()
	x := &wire.GroupHour{Minute: h.minute}
	for name, g := range h.byName {
		if name.topic != of.Topic || of.Group != "" && name.group != of.Group {
			continue
		}
		if x.Minutes == nil {
			x.Minutes = make([]wire.GroupMinute, minutesPerHour)
		}
		for i, m := range g.ended {
			to := &x.Minutes[i]
			*to = wire.GroupMinute{
				Delivered: to.Delivered + m.Delivered,
				Acked:     to.Acked + m.Acked,
				Lag:       to.Lag + m.Lag,
				LateMS:    max(to.LateMS, m.LateMS),
			}
		}
	}
	return x
}
