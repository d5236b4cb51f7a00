package placement

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// defaultArrivals is the default limit on how many new replicas a node receives at the same time.
const defaultArrivals = 2

// defaultSnapshotRate is the default limit on a node's snapshot traffic in each direction, in bytes
// per second.
const defaultSnapshotRate = 64 << 20

// settings returns the cluster's effective settings. It starts with this process's defaults, and
// overrides them with the user-defined values in `changed`.
func (p *Placement) settings(changed []*catalogue.Setting) allocator.Settings {
	s := allocator.Settings{
		DownAfter:  p.opts.DownAfter,
		Split:      p.opts.SplitBytes,
		Arrivals:   defaultArrivals,
		Snapshots:  defaultSnapshotRate,
		SplitLoad:  20_000,
		MergeAfter: 10 * time.Minute,
		// CronosDB's examples subscribe to partition 0, which must therefore get all events.
		CronosPartitions: 1,
	}
	for _, x := range changed {
		if err := s.Set(x.Name, x.Value); err != nil { // the setting may have been written by a newer release
			p.opts.Logger.Warn("ignoring an unknown or invalid cluster setting", "err", err)
		}
	}
	return s
}

// set changes a setting, and responds with all settings.
func (t *term) set(r *request, req *catalogue.Setting) error {
	changed := t.view.Settings
	if err := changed.Set(req.Name, req.Value); err != nil {
		return err
	}
	t.write([]mvcc.Op{put(catalogue.SettingKey(req.Name), catalogue.SettingTable.Encode(req))},
		func(_ base.Timestamp, err error) {
			if err == nil {
				t.view.Settings = changed
			}
			r.respond(&wire.PlacementReply{Settings: changed.List(t.settings(nil))}, err)
		})
	return nil
}
