package placement

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/invariant"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// supported returns the highest feature level that all nodes support, of those up to level. A node
// that has not reported yet does not count: it is told the cluster's level when it does, and ends
// if that is too high for it.
func supported(nodes []*catalogue.Node, level uint32) uint32 {
	for _, n := range nodes {
		if n.Level > 0 {
			level = min(level, n.Level)
		}
	}
	return level
}

// raiseLevel raises the cluster's feature level, which is that of the system range, to what all
// nodes support (K10).
func (t *term) raiseLevel() {
	all := supported(t.view.Catalogue.Nodes.All(), command.Level)
	v := t.opts.Store.Replica(base.SystemRange)
	if v == nil || all <= v.Level || v.Level == 0 && all >= command.TwophaseLevel && t.splitDefault() {
		return
	}
	env, err := command.Encode(command.Header{Kind: command.KindRaiseFeature}, &command.RaiseFeature{Level: all})
	if err != nil {
		invariant.Violated("a feature level does not encode: %v", err)
	}
	t.opts.Store.Propose(0, base.SystemRange, env, t.now.Add(writeTimeout), func(_ command.Result, err error) {
		if err != nil { // the next look tries again
			t.opts.Logger.Debug("the cluster's feature level stays as it is", "err", err)
		}
	})
}

// splitDefault has the keyspace default of a new cluster split by itself, like all others, and then
// goes on with the level. Before all nodes know transactions over several ranges, those of etcd's
// clients must not meet a boundary. In a cluster that an earlier version formed, default stays as
// it is: its clients may delete more keys at once than such a transaction may. It returns false if
// nothing is to be done.
func (t *term) splitDefault() bool {
	never := func(t *term) *catalogue.Keyspace {
		if k := t.view.Catalogue.Keyspace(base.DefaultKeyspace); k != nil && k.SplitBytes == 0 && t.view.Split != 0 {
			return k
		}
		return nil
	}
	if never(t) == nil {
		return false
	}
	t.later(func(t *term) {
		known := never(t)
		if known == nil {
			return
		}
		k := *known
		k.SplitBytes = t.view.Split
		t.write([]mvcc.Op{put(catalogue.KeyspaceKey(k.Name), catalogue.KeyspaceTable.Encode(&k))},
			func(_ base.Timestamp, err error) {
				if err == nil {
					t.raiseLevel()
				}
			})
	})
	return true
}

// supportsProtocol says whether all nodes of the cluster know a protocol, those that join later included. If
// they are about to, the request comes again in a moment.
func (t *owners) supportsProtocol(p base.Protocol, r *request) (bool, error) {
	if p != base.ProtocolChain {
		return true, nil
	}
	return t.levelReached(command.ChainLevel, "chains", r)
}

// levelReached is knows for all that has a feature level.
func (t *owners) levelReached(level uint32, what string, r *request) (bool, error) {
	if v := t.opts.Store.Replica(base.SystemRange); v != nil && v.Level >= level {
		return true, nil
	}
	for _, n := range t.view.Catalogue.Nodes.All() {
		if n.Level > 0 && n.Level < level {
			return false, fault.New(fault.Unimplemented, "node %d runs a version of Almanac that does not know %s",
				n.Node, what).
				WithRemedy("run a newer version on all nodes, or do without")
		}
	}
	t.after(resubmitDelay, func() { t.submit(r) })
	return false, nil
}
