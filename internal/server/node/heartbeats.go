package node

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/liveness"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// heartbeatInterval is the time between a node's regular heartbeats in a small cluster.
const heartbeatInterval = 300 * time.Millisecond

// heartbeatPauses returns how long a node waits before an urgent heartbeat and before a regular
// one. An idle node does little else, so the cluster sends only 100 regular heartbeats per second,
// as long as a lease still spans three of them. The placement service never receives more than
// 1,000 per second.
func heartbeatPauses(nodes int) (urgent, regular time.Duration) {
	spacing := time.Duration(nodes) * time.Millisecond
	regular = max(heartbeatInterval, min(10*spacing, allocator.LeaseLength/3), spacing)
	return max(heartbeatInterval/6, spacing), regular
}

// savedRootDelay is how long a restarted node waits for the cluster's current access control
// records. After this delay, the node authenticates the user root with the credentials saved on
// disk. Those are a last resort, because they may have been revoked while the node was down.
const savedRootDelay = 4 * time.Second

// heartbeats periodically reports this node's state to the placement service, and executes the
// instructions in the responses.
type heartbeats struct {
	*member
	reporter  liveness.Reporter
	disk      diskWork
	unsaved   *rbac.Snapshot // access control records that the disk does not reflect yet
	started   clock.Mono
	fellBack  bool   // fallBackToRoot has run
	connected func() // called for each response of the placement service
	// beaten gets a value after each heartbeat, once the node has saved its result.
	beaten chan struct{}
}

func newHeartbeats(m *member) *heartbeats {
	h := &heartbeats{member: m, started: m.clock.Mono(), connected: func() {}, beaten: make(chan struct{}, 1)}
	h.disk.group = &m.node.work
	h.reporter = liveness.Reporter{
		Store: m.store, Node: m.node.self.Descriptor, Locality: m.node.opts.Locality, Capacity: h.capacity,
		Paths: m.relay, OnDisk: h.disk.run, CronosName: m.node.opts.CronosNodeID,
	}
	return h
}

// run sends heartbeats until ctx is done.
func (h *heartbeats) run(ctx context.Context) {
	for ctx.Err() == nil {
		urgent, pause := heartbeatPauses(len(h.directory.List()))
		earliest := time.Now().Add(urgent)
		if err := h.beat(ctx); err != nil && ctx.Err() == nil {
			h.node.opts.Logger.Debug("heartbeat failed", "err", err)
			pause = max(heartbeatInterval, urgent) // the node is about to count as dead
		}
		select {
		case <-ctx.Done():
		case <-time.After(pause):
		case <-h.store.Changes().Urgent: // report an urgent change early
			select {
			case <-ctx.Done():
			case <-time.After(time.Until(earliest)):
			}
		}
	}
}

func (h *heartbeats) beat(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	h.reporter.Stopping = h.stopping.Load()
	sentAt, report := h.clock.Mono(), h.reporter.Report()
	report.Permissions, _ = h.authorizer.Known()
	sentMS := h.clock.WallMS()
	reply, err := h.router.Heartbeat(ctx, report)
	system, level := h.systemRange(), uint32(0)
	if err == nil && reply.Expelled {
		h.expelled()
		return nil
	}
	if err := h.checkResponse(reply, err); err != nil {
		h.node.failure.set(err)
		return err
	}
	if err == nil {
		h.checkClock(sentMS, reply.Clock)
		h.succession.Learn(reply.Nodes)
		h.directory.SetMembers(reply.Nodes)
		h.connected()
		system, level = reply.System, reply.Level
		// If this fails, the next heartbeat retries it.
		if err := h.syncPermissions(ctx, reply.Permissions, sentAt); err != nil {
			h.node.opts.Logger.Warn("cannot load the access control records", "err", err)
		}
	}
	if err != nil {
		h.fallBackToRoot()
	}
	h.authorizer.AuthorizeStreams()
	if h.node.tls != nil {
		h.node.tls.CloseExpired()
	}
	_, saveErr := h.disk.run(func() error { return h.save(level, &system) })
	select {
	case h.beaten <- struct{}{}:
	default:
	}
	if err := errors.Join(err, saveErr); err != nil {
		return err
	}
	if err := h.reporter.Execute(reply); err != nil {
		h.node.opts.Logger.Warn("cannot execute all instructions from placement", "err", err)
	}
	if reply.Resend {
		return h.beat(ctx)
	}
	return nil
}

// save stores what the node has learned from its heartbeats. `level` is 0 if that is unknown.
func (h *heartbeats) save(level uint32, system *base.RangeDescriptor) error {
	self, stores := h.node.self, &h.node.stores
	// A finalization has converted the nodes that existed then. This converts all later ones.
	if err := stores.dir.Finalize(level); err != nil { // the next heartbeat retries
		h.node.opts.Logger.Warn("cannot convert the data directory", "err", err)
	}
	if stores.converted() && !self.Identity().Founded {
		if err := self.SetFounded(); err != nil {
			return err
		}
	}
	if h.backups.WaitEnded() {
		if err := self.EndRestoreWait(); err != nil {
			return err
		}
	}
	return self.Remember(h.directory.List(), system)
}

// syncPermissions updates the node's users and permissions if they are out of date.
//
// The argument `change` is the sequence number of the most recent access control change, according
// to a heartbeat response. It is 0 if the placement service knows of no change or is unsure.
// `sentAt` is when the node sent that heartbeat.
func (h *heartbeats) syncPermissions(ctx context.Context, change uint64, sentAt clock.Mono) error {
	now, known := h.authorizer.Known()
	if known && change <= now {
		h.authorizer.Confirm(change, sentAt)
		return h.savePermissions()
	}
	snapshot, err := h.router.Access(ctx)
	if err != nil {
		return err
	}
	h.unsaved = snapshot
	// If access control is enabled, save that fact to disk before enforcing it, unless the disk is
	// stalled. A restart then cannot leave the node unprotected.
	if snapshot.Rules.On {
		if err := h.savePermissions(); err != nil {
			return err
		}
	}
	h.authorizer.Install(snapshot, sentAt)
	return h.savePermissions()
}

// savePermissions saves whether access control is enabled, and the credentials of the user root.
func (h *heartbeats) savePermissions() error {
	snapshot := h.unsaved
	if snapshot == nil {
		return nil
	}
	finished, err := h.disk.run(func() error {
		if !snapshot.Rules.On {
			return h.node.self.SetAccessControl(false)
		}
		// If saving fails, log a warning and continue. A full disk must not delay the revocation of
		// permissions.
		if err := h.node.self.SaveRoot(snapshot); err != nil {
			h.node.opts.Logger.Warn("cannot save the credentials of user root; after a restart, this node will need "+
				"a quorum to authenticate root",
				"err", err)
		}
		return h.node.self.SetAccessControl(true)
	})
	if finished {
		h.unsaved = nil
	}
	return err
}

// fallBackToRoot loads root's saved credentials from disk if a restarted node cannot reach the
// placement service. The user root can then still authenticate on this node, just as on a node that
// has lost contact without restarting.
func (h *heartbeats) fallBackToRoot() {
	if _, known := h.authorizer.Known(); known || h.fellBack || h.clock.Mono().Sub(h.started) < savedRootDelay {
		return
	}
	h.fellBack = true
	snapshot, err := h.node.self.SavedRoot()
	if err != nil {
		h.node.opts.Logger.Warn(
			"cannot load the saved credentials of user root, so this node cannot authenticate root without a quorum",
			"err", err)
	} else if snapshot != nil {
		h.authorizer.InstallRoot(snapshot)
	}
}

// expelled makes the process exit after the node was removed from its cluster. If the node has no
// replicas left, it was decommissioned properly and exits cleanly. If it still has replicas, it
// exits with an error.
func (h *heartbeats) expelled() {
	reason := fmt.Sprintf("node %d was removed from the cluster", h.store.Node())
	if len(h.store.Replicas()) > 0 {
		h.node.stores.failRejected(reason)
		return
	}
	if err := h.node.stores.dir.MarkRejected(reason); err != nil {
		h.node.opts.Logger.Error("cannot record that this node has left its cluster", "err", err)
	}
	h.node.failure.finish(reason)
}

func (h *heartbeats) capacity() allocator.Capacity {
	c := allocator.Capacity{MemoryLimit: uint64(h.node.opts.Memory), CPUs: uint32(runtime.NumCPU())}
	c.DiskTotal, c.DiskFree = h.node.disk()
	return c
}
