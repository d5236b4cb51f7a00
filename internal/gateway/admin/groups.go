package admin

import (
	"math"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
)

// hourGroups is of how many groups a node remembers the last hour. Others begin when one of these
// has been idle for that long.
const hourGroups = 180

// minutes is how many points the last hour of a group has.
const minutes = 60

type groupName struct{ topic, group string }

// groupHours have the last hour of groups.
type groupHours struct {
	mu     sync.Mutex
	minute int64 // number of the last one that has ended; only Sample changes it
	of     map[groupName]*groupHour
}

// groupHour is that of one group.
type groupHour struct {
	now   wire.GroupMinute
	ended [minutes]wire.GroupMinute // the oldest first
}

// get returns the hour of a group; nil if there is no room for one more. h.mu is held.
func (h *groupHours) get(name groupName) *groupHour {
	g := h.of[name]
	if g == nil && len(h.of) < hourGroups {
		g = new(groupHour)
		h.of[name] = g
	}
	return g
}

// add counts what a client did.
func (h *groupHours) add(name groupName, delivered, acked int, late time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if g := h.get(name); g != nil {
		g.now.Delivered += uint32(delivered)
		g.now.Acked += uint32(acked)
		g.now.LateMS = max(g.now.LateMS, bounded(late.Milliseconds()))
	}
}

// end ends a minute, after which groups had this much to do.
func (h *groupHours) end(minute int64, lags []events.Backlog) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, b := range lags {
		if b.Group == "" || b.Lag == 0 {
			continue
		}
		if g := h.get(groupName{b.Topic, b.Group}); g != nil {
			g.now.Lag = bounded(int64(b.Lag))
		}
	}
	passed := minute - h.minute // above 1 if the machine slept
	if passed < 1 || passed > minutes {
		passed = minutes // this is the first sample, or time was corrected
	}
	for name, g := range h.of {
		copy(g.ended[:], g.ended[passed:])
		clear(g.ended[minutes-passed:])
		g.ended[minutes-1], g.now = g.now, wire.GroupMinute{}
		if g.ended == [minutes]wire.GroupMinute{} {
			delete(h.of, name)
		}
	}
	h.minute = minute
}

func bounded(n int64) uint32 { return uint32(min(max(0, n), math.MaxUint32)) }

// GroupHour returns the last hour of a group at this node, or of all groups of a topic.
func (s *Server) GroupHour(of *wire.GroupHourRequest) *wire.GroupHour {
	h := &s.groups
	h.mu.Lock()
	defer h.mu.Unlock()
	x := &wire.GroupHour{Minute: h.minute}
	for name, g := range h.of {
		if name.topic != of.Topic || of.Group != "" && name.group != of.Group {
			continue
		}
		if x.Minutes == nil {
			x.Minutes = make([]wire.GroupMinute, minutes)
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
