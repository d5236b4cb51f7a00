// Package liveness reports a node to placement, and makes the changes that placement answers with.
// It does not know how reports reach placement.
package liveness

import (
	"errors"
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Reporter makes a node's heartbeats. It belongs to one goroutine.
type Reporter struct {
	Store    *store.Store
	Node     func() base.NodeDescriptor
	Locality base.Locality
	Capacity func() allocator.Capacity
	Stopping bool // the node ends soon

	describe      map[base.RangeID]bool            // ranges that placement wants to know about
	catalogueAsOf base.Timestamp                   // of the last answer
	number        uint64                           // of the last heartbeat
	sent          clock.Mono                       // when the last heartbeat was begun
	reported      map[base.RangeID]reportedReplica // what placement knows after it; nil: the next one is full
	recheck       *clock.Wheel[base.RangeID]       // when to look at replicas that seem to rest
}

// reportedReplica is what placement knows of a replica.
type reportedReplica struct {
	allocator.Replica
	recheck clock.Handle
}

// Report returns the next heartbeat. After a full one, it has only what has changed, and costs
// nothing for ranges that rest.
func (r *Reporter) Report() *wire.Heartbeat {
	r.number++
	// before it looks at the replicas, so that a lease covers only what they are by then
	r.sent = r.Store.Clock().Mono()
	b := &wire.Heartbeat{
		Node:     catalogue.Node{NodeDescriptor: r.Node(), Locality: r.Locality, Level: command.Level},
		Knows:    r.catalogueAsOf,
		Number:   r.number,
		Full:     r.reported == nil,
		Capacity: r.Capacity(),
		Stopping: r.Stopping,
	}
	b.Removed, _ = r.Store.Removed(wire.MaxRemoved) // after an error, the next heartbeat has them
	for _, id := range r.due() {
		was, known := r.reported[id]
		r.recheck.Cancel(was.recheck)
		v := r.Store.Replica(id)
		if v == nil {
			if delete(r.reported, id); known {
				b.Gone = append(b.Gone, id)
			}
			continue
		}
		d := v.Descriptor
		leader, _ := d.ReplicaOn(v.Leader)
		size := r.Store.Size(id)
		now := allocator.Replica{
			Range:       d.Range,
			Replica:     v.Replica,
			IsLeader:    v.Serving,
			Leader:      leader.Replica,
			Term:        v.Term,
			Applied:     v.Applied.Index,
			Commit:      v.Commit,
			Last:        v.Last,
			Bytes:       size.Bytes,
			Live:        size.Live,
			ConfigEpoch: v.Epoch(),
			SpanEpoch:   d.SpanEpoch,
			NextDueMS:   v.NextDueMS,
			Next:        v.Next,
			Active:      v.Place.Active,
			Effective:   v.Place.Effective,
			Saved:       v.Place.Saved,
			WaitsFor:    v.Place.WaitsFor,
			Writes:      v.Place.Writes,
			EntrySize:   v.Place.EntrySize,
		}
		if r.Store.Level() >= command.HistoryLevel {
			if now.GCThreshold = v.GCThreshold; v.OldCounted {
				now.Old = uint64(max(0, v.Old))
			}
		}
		if now.WaitsFor != 0 {
			now.WaitedMS = uint64(max(0, r.sent.Sub(v.Place.Since).Milliseconds()))
			size.Until = 0
		}
		r.reported[id] = reportedReplica{now, r.recheck.Add(size.Until, id)}
		if !known || was.Replica != now {
			b.Replicas = append(b.Replicas, now)
		}
		changed := !b.Full && (was.SpanEpoch != now.SpanEpoch || was.ConfigEpoch != now.ConfigEpoch)
		if v.Serving && changed || r.describe[d.Range] {
			b.Described = append(b.Described, *d)
		}
	}
	return b
}

// due returns the ranges that the next heartbeat may have to name, by id.
func (r *Reporter) due() []base.RangeID {
	list := r.Store.Changes().Take()
	if r.reported == nil {
		r.reported, r.recheck = make(map[base.RangeID]reportedReplica), clock.NewWheel[base.RangeID](time.Millisecond, r.sent)
		for _, v := range r.Store.Replicas() {
			list = append(list, v.Descriptor.Range)
		}
	}
	r.recheck.Advance(r.sent, func(id base.RangeID) { list = append(list, id) })
	list = slices.AppendSeq(list, maps.Keys(r.describe))
	slices.Sort(list)
	return slices.Compact(list)
}

// Execute makes the changes of an answer to a heartbeat.
func (r *Reporter) Execute(reply *wire.HeartbeatReply) error {
	if reply.Resend {
		r.reported = nil
	}
	r.catalogueAsOf = reply.AsOf
	cluster := store.Cluster{Level: reply.Level, SnapshotRate: reply.SnapshotRate}
	if reply.Lease {
		cluster.Lease = &store.Lease{
			Sent: r.sent, Until: r.sent.Add(allocator.LeaseLength * 9 / 10), Except: excepted(reply),
		}
	}
	r.Store.Learn(cluster)
	r.describe = make(map[base.RangeID]bool)
	for _, id := range reply.Describe {
		r.describe[id] = true
	}
	// Busy: something else changes the range here, such as a split that makes it. Placement asks
	// again if it has to.
	var errs []error
	for _, d := range reply.Create {
		if err := r.Store.CreateReplica(d, reply.AsOf); err != nil && fault.KindOf(err) != fault.Invalid &&
			fault.KindOf(err) != fault.Busy {
			errs = append(errs, fault.Wrap(fault.KindOf(err), err, "cannot create a replica of range %d", d.Range))
		}
	}
	for _, m := range reply.Remove {
		if err := r.Store.RemoveReplica(m.Range, m.Replica); err != nil && fault.KindOf(err) != fault.Busy {
			errs = append(errs, fault.Wrap(fault.KindOf(err), err, "cannot remove the replica of range %d", m.Range))
		}
	}
	for _, m := range reply.Transfer {
		r.Store.TransferLeadership(m.Range, m.To)
	}
	return errors.Join(append(errs, r.Store.Forget(reply.Forget, reply.AsOf))...)
}

// excepted returns the ranges that the lease in an answer does not cover. A placement of an earlier
// version does not list them: then they are those of which it says anything.
func excepted(reply *wire.HeartbeatReply) []base.RangeID {
	if reply.Level >= command.ExceptLevel {
		return reply.Except
	}
	list := slices.Concat(reply.Except, reply.Describe)
	for _, d := range reply.Create {
		list = append(list, d.Range)
	}
	for _, r := range reply.Remove {
		list = append(list, r.Range)
	}
	return list
}
