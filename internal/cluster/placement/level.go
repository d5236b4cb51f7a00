package placement

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/invariant"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// supported returns the highest feature level, up to level, that all nodes support. It ignores
// nodes that have not reported yet. Such a node learns the cluster's level when it reports, and
// exits if that level is too high for it.
func supported(nodes []*catalogue.Node, level uint32) uint32 {
	for _, n := range nodes {
		if n.Level > 0 {
			level = min(level, n.Level)
		}
	}
	return level
}

// raiseLevel raises the cluster's feature level, which is that of the system range, to the highest
// level that all nodes support (K12).
func (t *term) raiseLevel() {
	all := supported(t.view.Catalogue.Nodes.All(), command.Level)
	v := t.opts.Store.Replica(base.SystemRange)
	if v == nil || all <= v.Level || v.Level == 0 && all >= command.TwophaseLevel && t.splitDefault() {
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

// splitDefault enables automatic splitting for the `default` keyspace of a new cluster, and then
// resumes raising the feature level. It returns false if there is nothing to do.
//
// The keyspace starts unsplit, because transactions of etcd clients must not cross a range boundary
// until all nodes support multi-range transactions. A cluster created by an earlier version keeps
// it unsplit, because its clients may delete more keys at once than a multi-range transaction
// allows.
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

// supportsProtocol reports whether the cluster's feature level allows a replication protocol. It
// behaves like levelReached.
func (t *owners) supportsProtocol(p base.Protocol, r *request) (bool, error) {
	if p != base.ProtocolChain {
		return true, nil
	}
	return t.levelReached(command.ChainLevel, "chains", r)
}

// levelReached reports whether the cluster has reached a feature level, which also binds nodes that
// join later. If a node is too old, it returns an error that names the feature by what. If the
// level is about to be raised, it returns false and resubmits the request after a short delay.
func (t *owners) levelReached(level uint32, what string, r *request) (bool, error) {
	if v := t.opts.Store.Replica(base.SystemRange); v != nil && v.Level >= level {
		return true, nil
	}
	for _, n := range t.view.Catalogue.Nodes.All() {
		if n.Level > 0 && n.Level < level {
			return false, fault.New(fault.Unimplemented, "node %d runs a version of Almanac that does not support %s",
				n.Node, what).
				WithRemedy("upgrade all nodes before you use this feature")
		}
	}
	t.after(resubmitDelay, func() { t.submit(r) })
	return false, nil
}
