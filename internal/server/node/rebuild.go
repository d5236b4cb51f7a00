package node

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/gateway/diagnosis"
	"github.com/almanacdb/almanac/internal/server/bootstrap"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// A node whose log store is corrupt has lost votes and acknowledged entries, so it must rebuild
// (S6). It quarantines both stores, and continues with empty ones under a new instance ID. The
// cluster then replaces its replicas. That destroys a range whose other replicas are not sound, so
// the node first has them verified.

// confirmTimeout is how long one start waits for the other nodes to confirm a rebuild. Their
// verification continues, and a later start uses its result.
const confirmTimeout = 30 * time.Second

// rebuild quarantines both stores, which must be closed, if that is safe or an operator has asked
// for it.
func (s *stores) rebuild(m *datadir.Marker) error {
	cause := fault.New(fault.Corrupt, "the data directory is marked as corrupt: %s", m.Reason)
	if err := s.repairable(cause); err != nil {
		return err
	}
	if !m.Forced() {
		if err := s.safeToRebuild(m); err != nil {
			return fault.Wrap(fault.Corrupt, cause,
				"this node keeps its files and does not rebuild yet, because %v", err).
				WithRemedy("start the node again if that can change; otherwise force the rebuild, after which only "+
					"`almanac backup salvage` can recover the ranges that depend on this node: "+
					"echo force > %s", fault.ShellQuote(s.dir.CorruptionPath()))
		}
	}
	aside, err := s.dir.Quarantine(time.Now())
	if err == nil {
		err = bootstrap.Renew(s.dir)
	}
	if err == nil {
		err = s.dir.ClearCorruption()
	}
	if err != nil {
		return err
	}
	s.logger.Error("a store is corrupt; both stores were quarantined and their replicas are lost; the cluster "+
		"recreates the replicas of every range that still has a quorum",
		"damage", m.Reason, "set_aside", strings.Join(aside, " "),
		"remedy", "check the disk; remove the quarantined stores once `almanac cluster status` reports no problems")
	return nil
}

// safeToRebuild returns an error that says what a rebuild could destroy, or what it must wait for.
func (s *stores) safeToRebuild(m *datadir.Marker) error {
	id, err := bootstrap.SavedIdentity(s.dir)
	if err != nil {
		return err
	}
	dial, err := s.dial()
	if err != nil {
		return err
	}
	request := uint64(cmp.Or(m.At, time.Now()).UnixNano())
	reported := ""
	for until := time.Now().Add(confirmTimeout); ; time.Sleep(250 * time.Millisecond) {
		err := bootstrap.ConfirmRebuild(context.Background(), dial, id, request)
		if err == nil || time.Now().After(until) {
			return err
		}
		if err.Error() != reported {
			reported = err.Error()
			s.logger.Warn("a store is corrupt; waiting for the other nodes to confirm a rebuild", "why", reported)
		}
	}
}

// repairable returns nil if the node can recover from the corruption by replicating from other
// nodes. Otherwise it returns an error that explains why not.
func (s *stores) repairable(corruption error) error {
	f := fault.As(corruption)
	id, err := bootstrap.SavedIdentity(s.dir)
	switch {
	case err != nil:
		return fault.Wrap(f.Kind, corruption,
			"cannot repair the corrupt store, because the backup copy of the node's identity is unreadable too: %v",
			err).
			WithRemedy("%s", fault.As(err).Remedy)
	case id == nil:
		return f
	}
	const remedy = "check the disk, and restore %s from a copy, or see almanac backup salvage --help; " +
		"automatic repair requires at least three nodes"
	nodes := 0
	for _, n := range id.Known {
		if n.Peer != "" { // an empty address means that another node has replaced node n
			nodes++
		}
	}
	if nodes = max(nodes, len(id.Bootstrap.Nodes)); catalogue.DefaultReplicas(nodes) == 1 {
		return fault.Wrap(f.Kind, corruption,
			"a cluster of %d nodes keeps only one replica of each range, so there is nothing to repair this node from",
			nodes).
			WithRemedy(remedy, s.dir.Path())
	}
	if holdsOnlySystemReplica(id) {
		return fault.Wrap(f.Kind, corruption,
			"this node holds the only replica of the system range, so there is nothing to repair this node from").
			WithRemedy(remedy, s.dir.Path())
	}
	return nil
}

func holdsOnlySystemReplica(id *bootstrap.Identity) bool {
	_, own := id.System.ReplicaOn(id.Node)
	return own && len(id.System.Replicas) == 1
}

// confirmRebuild runs on another node than the one that must rebuild. It returns nil once every
// range of that node can do without it, counting only replicas that have just been verified. Its
// error has the kind NotFound if a range has no other replica.
func (m *member) confirmRebuild(ctx context.Context, node base.NodeID, request uint64) error {
	ranges, err := m.router.Ranges(ctx, catalogue.RangesSpan(), 0)
	if err != nil {
		return fault.Wrap(fault.Unavailable, err, "the list of its ranges cannot be read")
	}
	instance := m.instances()
	ranges = slices.DeleteFunc(ranges, func(d base.RangeDescriptor) bool {
		own, member := d.ReplicaOn(node)
		return !member || own.Instance != instance[node] // the latter was lost in an earlier rebuild
	})
	return m.verifyOtherReplicas(ctx, node, ranges, request)
}

// instances returns the current instance ID of each node.
func (m *member) instances() map[base.NodeID]base.InstanceID {
	instance := make(map[base.NodeID]base.InstanceID)
	for _, n := range m.directory.Members() {
		instance[n.Node] = n.Instance
	}
	return instance
}

// verifyOtherReplicas returns nil once the given ranges have enough verified replicas to survive
// without a node. The caller polls by repeating the call with the same request ID.
func (m *member) verifyOtherReplicas(
	ctx context.Context, node base.NodeID, ranges []base.RangeDescriptor, request uint64,
) error {
	var others []base.NodeID
	instance := m.instances()
	for _, d := range ranges {
		if own, _ := d.ReplicaOn(node); d.Voters() < 2 && own.Role.Settled() {
			return fault.New(fault.NotFound, "it holds the only copy of range %d", d.Range)
		}
		for _, r := range d.Replicas {
			if r.Node != node && !slices.Contains(others, r.Node) {
				others = append(others, r.Node)
			}
		}
	}
	results := diagnosis.VerifyNodes(ctx, status{m}, others, request)
	for _, d := range ranges {
		unsound, reasons := make(map[base.ReplicaID]bool), ""
		for _, r := range d.Replicas {
			var reason string
			switch v := results[r.Node]; {
			case r.Node == node:
				unsound[r.Replica] = true
				continue
			case r.Instance != instance[r.Node]:
				reason = "has lost its stores"
			case v.Err != nil:
				reason = "does not respond, or still lacks replicas"
			case !v.Done:
				reason = "is still verifying its files"
			case slices.Contains(v.Damaged, d.Range):
				reason = "has a damaged replica"
			default:
				continue
			}
			unsound[r.Replica], reasons = true, fmt.Sprintf("%s; node %d %s", reasons, r.Node, reason)
		}
		if !d.Survives(unsound) {
			return fault.New(fault.Unavailable, "range %d has too few verified replicas on other nodes%s",
				d.Range, reasons)
		}
	}
	return nil
}
