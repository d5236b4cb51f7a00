package placement

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// DefaultSettings returns the settings of a new cluster. The arguments are the two defaults that
// depend on a node's configuration.
func DefaultSettings(downAfter time.Duration, splitBytes uint64) allocator.Settings {
	return allocator.Settings{
		DownAfter:  downAfter,
		Split:      splitBytes,
		Arrivals:   2,
		Snapshots:  64 << 20,
		SplitLoad:  20_000,
		MergeAfter: 10 * time.Minute,
		// CronosDB's examples subscribe to partition 0, which must therefore get all events.
		CronosPartitions: 1,
	}
}

// settings returns the cluster's effective settings. It starts with this process's defaults, and
// overrides them with the user-defined values in `changed`.
func (p *Placement) settings(changed []*catalogue.Setting) allocator.Settings {
	s := DefaultSettings(p.opts.DownAfter, p.opts.SplitBytes)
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
	if req.Name == allocator.CronosBatchesSetting && t.opts.Store.Level() < command.CronosLevel {
		return command.NotEnabled("the setting " + req.Name)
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
