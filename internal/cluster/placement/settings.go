package placement

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// defaultArrivals is how many new replicas a node gets at a time, unless a user says otherwise.
const defaultArrivals = 2

// defaultSnapshotRate is how many bytes of snapshots a node sends, and receives, in a second, unless a
// user says otherwise.
const defaultSnapshotRate = 64 << 20

// settings returns the cluster's settings: those of this process where no user has changed them.
func (p *Placement) settings(changed []*catalogue.Setting) allocator.Settings {
	s := allocator.Settings{
		DownAfter: p.opts.DownAfter, Split: p.opts.SplitBytes, Arrivals: defaultArrivals, Snapshots: defaultSnapshotRate,
	}
	for _, x := range changed {
		if err := s.Set(x.Name, x.Value); err != nil { // another release knows more of them
			p.opts.Logger.Warn("a setting has no effect", "err", err)
		}
	}
	return s
}

// set changes a setting, and answers with all of them.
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
