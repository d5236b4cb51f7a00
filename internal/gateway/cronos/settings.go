package cronos

import (
	"context"
	"strconv"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

// settings holds the cluster settings of this API.
type settings struct {
	partitions uint32 // see allocator.Settings.CronosPartitions
	batches    bool   // see allocator.Settings.CronosBatches
}

// settingsCache spares the placement service, and lets publishes continue without it.
type settingsCache struct {
	mu      sync.Mutex
	last    settings // zero until the first read
	expires time.Time
}

const (
	settingsTTL     = time.Second
	settingsTimeout = 200 * time.Millisecond
)

// readSettings asks the placement service for the current settings.
func (s *Server) readSettings(ctx context.Context) (settings, error) {
	reply, err := s.opts.Placement(ctx, &wire.PlacementRequest{Settings: true})
	if err != nil {
		return settings{}, err
	}
	now := settings{partitions: 1}
	for _, setting := range reply.Settings {
		switch setting.Name {
		case allocator.CronosPartitionsSetting:
			if n, err := strconv.Atoi(setting.Value); err == nil {
				now.partitions = uint32(n)
			}
		case allocator.CronosBatchesSetting:
			now.batches = setting.Value == "on"
		}
	}
	c := &s.settings
	c.mu.Lock()
	defer c.mu.Unlock()
	c.last = now
	c.expires = time.Now().Add(settingsTTL)
	return now, nil
}

// recentSettings is like readSettings, but returns the last result if that is fresh, or if the
// placement service does not respond quickly.
func (s *Server) recentSettings(ctx context.Context) (settings, error) {
	c := &s.settings
	c.mu.Lock()
	last, fresh := c.last, time.Now().Before(c.expires)
	if !fresh {
		c.expires = time.Now().Add(settingsTTL) // Only this caller waits.
	}
	c.mu.Unlock()
	if last == (settings{}) {
		return s.readSettings(ctx)
	}
	if fresh {
		return last, nil
	}
	ctx, cancel := context.WithTimeout(ctx, settingsTimeout)
	defer cancel()
	if now, err := s.readSettings(ctx); err == nil {
		return now, nil
	}
	return last, nil
}
