package placement

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/invariant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// supported returns the highest feature level that all nodes support, capped at the argument
// `level`. It ignores nodes that have not reported their own level yet. Such a node learns the
// cluster's level with its first report, and exits if it does not support that level.
func supported(nodes []*catalogue.Node, level uint32) uint32 {
	for _, n := range nodes {
		if n.Level > 0 {
			level = min(level, n.Level)
		}
	}
	return level
}

// raiseLevel raises the cluster's feature level to the highest level that all nodes support (K12).
// It never exceeds the level of the last finalized upgrade. The cluster's level is stored as the
// level of the system range, and raiseLevel also passes it on to the allocator.
func (t *term) raiseLevel() {
	all := supported(t.view.Catalogue.Nodes.All(), command.Level)
	v := t.opts.Store.Replica(base.SystemRange)
	if v == nil {
		return
	}
	t.view.SpreadOwners = v.Level >= command.SpreadLevel
	if all > v.Level {
		all = min(all, t.finalizedLevel(v.LastTimestamp))
	}
	if all <= v.Level || v.Level == 0 && all >= command.TwophaseLevel && t.splitDefault() {
		return
	}
	env, err := command.Encode(command.Header{Kind: command.KindRaiseFeature}, &command.RaiseFeature{Level: all})
	if err != nil {
		invariant.Violated("cannot encode the command that raises the feature level: %v", err)
	}
	t.opts.Store.Propose(0, base.SystemRange, env, t.now.Add(writeTimeout), func(_ command.Result, err error) {
		if err != nil { // the next planning pass retries
			t.opts.Logger.Debug("could not raise the cluster's feature level; will retry", "err", err)
		}
	})
}

// finalizedLevel returns the highest feature level for which all nodes have converted their data
// directories. A gateway writes those records, so the term's copy of the catalogue lacks them.
func (t *term) finalizedLevel(at base.Timestamp) uint32 {
	for level := uint32(command.Level); level > command.AutomaticLevel; level-- {
		read := []wire.Read{{Span: base.PointSpan(catalogue.ConvertedKey(level))}}
		reply, err := t.opts.Store.ReadLocal(nil, base.SystemRange, read, at)
		if err == nil && len(reply.Results[0].KVs) > 0 {
			return level
		}
	}
	return command.AutomaticLevel
}

// restartDelay returns the operations that must accompany a change or the removal of a node's
// record. Unless the node is known to have run this release, they restart the delay after which the
// upgrade is finalized. The level is unknown for a new node, and for one that has been replaced.
func restartDelay(was *catalogue.Node) []mvcc.Op {
	if was.Level >= command.Level {
		return nil
	}
	return []mvcc.Op{put(catalogue.NodeUpgradedKey(), nil)}
}

// splitDefault enables automatic splitting for the `default` keyspace of a new cluster, and then
// resumes raising the feature level. It returns false if there is nothing to do.
//
// The keyspace starts with splitting disabled for the sake of etcd clients, whose transactions can
// touch any of its keys. After a split, such transactions would fail unless all nodes support
// multi-range transactions.
//
// In a cluster created by an earlier version, splitting stays disabled. Its existing clients might
// delete more keys at once than a multi-range transaction allows.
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

// supportsProtocol reports whether the cluster's feature level allows the replication protocol p.
// It returns an error if some node's version is too old for p. If the cluster is about to reach the
// required level, supportsProtocol returns false and resubmits the request r after a short delay.
func (t *owners) supportsProtocol(p base.Protocol, r *request) (bool, error) {
	if p != base.ProtocolChain {
		return true, nil
	}
	return t.levelReached(command.ChainLevel, "chains", r)
}

// levelReached reports whether the cluster has reached a feature level. Once it has, all nodes that
// join later must support that level too.
//
// If some node is too old for the level, or the level is held until the upgrade is finalized,
// levelReached returns an error that names the feature `what`. If the cluster is about to reach the
// level, levelReached returns false and resubmits the request r after a short delay.
func (t *owners) levelReached(level uint32, what string, r *request) (bool, error) {
	v := t.opts.Store.Replica(base.SystemRange)
	if v != nil && v.Level >= level {
		return true, nil
	}
	for _, n := range t.view.Catalogue.Nodes.All() {
		if n.Level > 0 && n.Level < level {
			return false, fault.New(fault.Unimplemented, "node %d runs a version of Almanac that does not support %s",
				n.Node, what).
				WithRemedy("%s", command.LevelRemedy(level))
		}
	}
	if v != nil && level > t.finalizedLevel(v.LastTimestamp) {
		return false, command.NotEnabled(level, what)
	}
	t.after(resubmitDelay, func() { t.submit(r) })
	return false, nil
}
