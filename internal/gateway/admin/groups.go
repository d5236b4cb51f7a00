package admin

import (
	"math"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
)

// maxTrackedGroups is the maximum number of consumer groups for which a node keeps the last hour of
// statistics. The node drops the statistics of a group that has been idle for an hour, which makes
// room for a new group.
const maxTrackedGroups = 180

// minutesPerHour is the number of data points kept for each consumer group, one per minute.
const minutesPerHour = 60

type groupName struct{ topic, group string }

// groupHours holds the last hour of per-minute statistics for each tracked consumer group.
type groupHours struct {
	mu sync.Mutex
	// minute is the last completed minute, counted from the Unix epoch. Only Server.Sample changes
	// it.
	minute int64
	byName map[groupName]*groupHour
}

// groupHour holds the last hour of statistics for one consumer group.
type groupHour struct {
	current wire.GroupMinute
	ended   [minutesPerHour]wire.GroupMinute // completed minutes, oldest first
}

// get returns the statistics of a group, creating them if necessary. It returns nil for a new group
// if maxTrackedGroups groups are already tracked. The caller must hold h.mu.
func (h *groupHours) get(name groupName) *groupHour {
	g := h.byName[name]
	if g == nil && len(h.byName) < maxTrackedGroups {
		g = new(groupHour)
		h.byName[name] = g
	}
	return g
}

// add records deliveries and acks for a group in the current minute.
func (h *groupHours) add(name groupName, delivered, acked int, late time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if g := h.get(name); g != nil {
		g.current.Delivered += uint32(delivered)
		g.current.Acked += uint32(acked)
		g.current.LateMS = max(g.current.LateMS, clampUint32(late.Milliseconds()))
	}
}

// finishMinute records the statistics of the minute that has just ended, and starts a new minute.
// The slice `lags` holds the current backlog of each group.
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
	passed := minute - h.minute // more than 1 if the machine was suspended
	if passed < 1 || passed > minutesPerHour {
		passed = minutesPerHour // first sample, or the clock jumped: discard the whole history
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

// GroupHour returns the statistics that this node has collected for a consumer group during the
// last hour. If the request names no group, it returns the totals for all groups of the topic.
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
