// Package upgrade finalizes rolling upgrades (K12). Until an upgrade is finalized, the cluster
// stays at the feature level and the formats of the previous release, so that any node can return
// to that release.
//
// Finalization has three steps, each of which is safe to repeat:
//
//  1. Every node confirms that it runs this release. The catalogue's records of nodes cannot
//     replace that, because they may be stale. If a node does not confirm, nothing has changed.
//  2. Every node converts its data directory, which the previous release then refuses to open.
//  3. The placement service raises the feature level.
//
// The order matters: a node that is rolled back after step 1 stops step 2, and so never meets a
// feature that it does not know. The catalogue records that step 2 has begun, and the leader of the
// system range completes an interrupted finalization as soon as all nodes respond.
package upgrade

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/oracle"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

const (
	// callTimeout is how long a node may take to confirm its release or to convert its directory.
	callTimeout = 3 * time.Second
	// checkInterval is how often the leader of the system range checks whether a finalization is
	// due.
	checkInterval = time.Second
)

// Options configure Upgrades.
type Options struct {
	Router *router.Router
	Store  *store.Store
	Peers  *rpc.Peers
	Logger *slog.Logger
	// Convert durably converts this node's data directory for a feature level. It must be
	// idempotent.
	Convert func(level uint32) error
}

// Upgrades reports and finalizes the upgrade to this release. It is safe for concurrent use.
type Upgrades struct{ opts Options }

// New returns an Upgrades and registers its RPC handlers.
func New(o Options) *Upgrades {
	handle := func(m wire.Method, do func() error) {
		o.Peers.Handle(m, func(_ base.NodeID, c *wire.Call, done rpc.Done) {
			if !slices.Equal(c.Body, []byte{command.Level}) {
				done(nil, fault.New(fault.Unimplemented, "node %d runs another release", o.Store.Node()))
				return
			}
			go func() { // a handler must not wait for the disk
				err := do()
				if err != nil { // the cause of an error does not reach the caller
					err = fault.New(fault.KindOf(err), "%v", err)
				}
				done(nil, err)
			}()
		})
	}
	handle(wire.MethodConfirmRelease, func() error { return nil })
	handle(wire.MethodConvert, func() error { return o.Convert(command.Level) })
	return &Upgrades{o}
}

// Stage is how far an upgrade has come. The values appear in the API.
type Stage string

// These are the stages of an upgrade, in order.
const (
	Pending    Stage = "pending"    // a rollback is possible
	Finalizing Stage = "finalizing" // nodes may have converted their data directories
	Finalized  Stage = "finalized"  // the cluster has reached this release's feature level
)

// State describes the upgrade to this release.
type State struct {
	Stage Stage
	// OldNodes lists the nodes that ran an earlier release when they last reported.
	OldNodes []base.NodeID
	// DueMS is when the cluster finalizes by itself, in ms since 1970. It is 0 until every node has
	// reported this release, or if automatic finalization is off.
	DueMS int64

	nodes []base.NodeID
	asOf  base.Timestamp
	delay time.Duration
}

// due reports whether the delay has really passed. The cluster's time may have jumped (T6), so the
// lower bound on the median wall clock must agree. A new process may have missed that jump.
func (s *State) due(medianMS int64, uptime time.Duration) bool {
	return s.DueMS != 0 && min(s.asOf.Millis(), medianMS) >= s.DueMS && uptime >= min(s.delay, oracle.Probation)
}

// Level returns the cluster's feature level. If this node knows only a lower one than atLeast, it
// first waits briefly for a heartbeat that may raise it.
func (u *Upgrades) Level(ctx context.Context, atLeast uint32) (uint32, error) {
	err := u.opts.Router.AwaitLevel(ctx, atLeast, "the request")
	if fault.KindOf(err) == fault.Unimplemented {
		err = nil
	}
	return u.opts.Store.Level(), err
}

// State returns the state of the upgrade.
func (u *Upgrades) State(ctx context.Context) (State, error) {
	// A node that has just started must not mistake a finalized upgrade for one in progress.
	if err := u.opts.Router.AwaitKnownLevel(ctx); err != nil {
		return State{}, err
	}
	if u.opts.Store.Level() >= command.Level {
		return State{Stage: Finalized}, nil
	}
	reply, err := u.opts.Router.Read(ctx, wire.ReadRequest{Reads: []wire.Read{
		{Span: catalogue.UpgradeSpan()}, {Span: catalogue.NodesSpan()},
	}})
	if err != nil {
		return State{}, err
	}
	record := recordOf(reply.Results[0].KVs)
	s := State{Stage: Pending, asOf: reply.At}
	if record.Converting {
		s.Stage = Finalizing
	}
	lastChange, allUpgraded := base.Timestamp(0), true
	for _, kv := range reply.Results[1].KVs {
		n, err := catalogue.NodeTable.Decode(kv.Value)
		if err != nil {
			return State{}, err
		}
		s.nodes, lastChange = append(s.nodes, n.Node), max(lastChange, kv.ModRevision)
		allUpgraded = allUpgraded && n.Level >= command.Level
		if n.Level > 0 && n.Level < command.Level {
			s.OldNodes = append(s.OldNodes, n.Node)
		}
	}
	// An unreadable delay counts as off, because finalization cannot be undone.
	s.delay, _ = parseDelay(record.FinalizeAfter)
	if s.delay > 0 && allUpgraded {
		// The record is missing if a node of the previous release led the system range while it
		// recorded the last upgrade.
		s.DueMS = cmp.Or(record.NodeUpgraded, lastChange).Millis() + s.delay.Milliseconds()
	}
	return s, nil
}

func recordOf(kvs []mvcc.KeyValue) catalogue.Upgrade {
	record := catalogue.Upgrade{Level: command.Level}
	for _, kv := range kvs {
		record.Add(kv.Key, kv.Value, kv.ModRevision)
	}
	return record
}

// Finalize finalizes the upgrade. It returns when every node has converted its data directory, and
// this node has learned the new feature level. `changed` is false if there was nothing to do.
func (u *Upgrades) Finalize(ctx context.Context) (changed bool, err error) {
	s, err := u.State(ctx)
	if err != nil || s.Stage == Finalized {
		return false, err
	}
	return true, u.finalize(ctx, s)
}

// finalize takes the steps that remain. It begins only if the conditions hold once all nodes have
// confirmed their release.
func (u *Upgrades) finalize(ctx context.Context, s State, conditions ...mvcc.Compare) error {
	if s.Stage == Pending {
		if failures := u.callAll(s.nodes, wire.MethodConfirmRelease); failures != "" {
			return fault.New(fault.Invalid, "cannot finalize the upgrade: %s", failures).WithRemedy(
				"start every node with the new release, or remove a lost node with `almanac cluster remove`; a " +
					"rollback is still possible")
		}
		if err := u.put(ctx, catalogue.ConvertingKey(command.Level), "", conditions...); err != nil {
			return err
		}
	}
	if failures := u.callAll(s.nodes, wire.MethodConvert); failures != "" {
		return fault.New(fault.Invalid, "the finalization has begun, but cannot finish: %s", failures).WithRemedy(
			"run every node with the new release and a writable disk, or remove a lost node with `almanac cluster " +
				"remove`; the finalization then finishes by itself, and a rollback is no longer possible")
	}
	if u.put(ctx, catalogue.ConvertedKey(command.Level), "") != nil || u.awaitLevel(ctx) != nil {
		return fault.New(fault.Unavailable,
			"all nodes have converted their data directories, but the new features are not enabled yet").
			WithRemedy("check `almanac cluster status`; the finalization finishes by itself, and a rollback is no " +
				"longer possible")
	}
	return nil
}

// awaitLevel waits until the placement service has raised the feature level.
func (u *Upgrades) awaitLevel(ctx context.Context) (err error) {
	for range 3 { // each attempt waits for several heartbeats
		if err = u.opts.Router.AwaitLevel(ctx, command.Level, "the new features"); err == nil {
			break
		}
	}
	return err
}

func (u *Upgrades) put(ctx context.Context, key []byte, value string, conditions ...mvcc.Compare) error {
	result, _, err := u.opts.Router.Txn(ctx, base.RequestAttempt{}, &mvcc.Txn{
		Compares: conditions, Then: []mvcc.Op{{Kind: mvcc.OpPut, Span: base.PointSpan(key), Value: []byte(value)}},
	})
	if err == nil && !result.Succeeded {
		return fault.New(fault.Conflict, "the delay has been changed or has started again")
	}
	return err
}

// callAll calls a method on all nodes at once, and describes the failures. The result is empty if
// there are none.
func (u *Upgrades) callAll(nodes []base.NodeID, m wire.Method) string {
	results := make([]chan error, len(nodes))
	for i, id := range nodes {
		results[i] = make(chan error, 1)
		u.opts.Peers.Call(id, m, 0, []byte{command.Level}, callTimeout, func(_ []byte, err error) { results[i] <- err })
	}
	var failures []string
	for i, id := range nodes {
		switch err := <-results[i]; {
		case err == nil:
		case fault.KindOf(err) == fault.Unimplemented:
			failures = append(failures, fmt.Sprintf("node %d still runs the old release", id))
		case fault.KindOf(err) == fault.DiskFull || fault.KindOf(err) == fault.Internal:
			failures = append(failures, fmt.Sprintf("node %d cannot convert its data directory (%v)", id, err))
		default:
			failures = append(failures, fmt.Sprintf("node %d is down or does not respond", id))
		}
	}
	return strings.Join(failures, ", ")
}

// Run finalizes the upgrade when its delay has passed, and completes an interrupted finalization.
// It acts only while this node leads the system range, and returns when ctx is done or the upgrade
// is finalized.
func (u *Upgrades) Run(ctx context.Context) {
	began, reported := u.opts.Store.Clock().Mono(), ""
	for u.opts.Store.Level() < command.Level {
		select {
		case <-ctx.Done():
			return
		case <-time.After(checkInterval):
		}
		if v := u.opts.Store.Replica(base.SystemRange); v == nil || !v.Serving {
			continue
		}
		s, err := u.State(ctx)
		median, _ := u.opts.Store.MedianClock()
		uptime := u.opts.Store.Clock().Mono().Sub(began)
		if err != nil || s.Stage == Finalized || s.Stage == Pending && !s.due(median.EarliestMS, uptime) {
			continue
		}
		// The confirmations can take seconds, during which an operator may turn the delay off.
		stillDue := mvcc.Compare{
			Span: catalogue.UpgradeSpan(), Target: mvcc.TargetMod, Relation: mvcc.Less, Number: int64(s.asOf) + 1,
		}
		if err := u.finalize(ctx, s, stillDue); err == nil {
			u.opts.Logger.Info("finalized the upgrade; a rollback is no longer possible", "level", command.Level)
		} else if ctx.Err() == nil && err.Error() != reported {
			reported = err.Error()
			u.opts.Logger.Warn("cannot finalize the upgrade yet; will retry", "err", err)
		}
	}
}
