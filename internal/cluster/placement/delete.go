package placement

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// A topic or keyspace is deleted in four steps:
//   1. The placement service writes a deletion record, so that a new placement leader can resume
//      the deletion.
//   2. The ranges are closed: they reject new transactions. They still finish the transactions in
//      progress, because other ranges may need to ask them for the outcomes.
//   3. All ranges seal (permanently end) their logs. From then on they acknowledge no writes, and
//      neither split nor change their membership.
//   4. One write removes the topic or keyspace from the catalogue, and its replicas are destroyed.

// deletion tracks the progress of deleting one topic or keyspace during this term.
type deletion struct {
	*term
	order       catalogue.Deletion
	description string // names the topic or keyspace in messages
	reply       *wire.PlacementReply
	span        base.Span   // the key span of all ranges being deleted
	records     []base.Span // the catalogue records to delete, other than the range records
	caller      *request    // the request waiting for completion; nil if none
	respondBy   clock.Mono  // when to tell the caller that the deletion is still in progress
	closed      bool        // all ranges have finished their transactions (step 2)
	// ends holds the spans of the ranges that have finished the current step of the deletion. It
	// maps each start key to its end key. The current step is step 2 (closing the ranges) while
	// `closed` is false, and step 3 (sealing their logs) afterwards.
	ends     map[string][]byte
	inFlight map[base.NodeID]bool // nodes with an outstanding request
}

// drop deletes a topic or keyspace. It responds as soon as none of the ranges can acknowledge
// writes any more. If that takes too long, it responds shortly before the request times out.
// Concurrent requests for the same deletion run one at a time, so the later ones find nothing to
// delete.
func (t *owners) drop(r *request, order catalogue.Deletion) {
	d, begun := t.deletions[order]
	if !begun {
		d = t.deletion(order)
	}
	until := r.arrived.Add(r.waitDeadline(r.arrived).Sub(r.arrived) * 4 / 5)
	if open := d.openRange(); d.caller != nil && open != nil && t.now >= until {
		// Only one request at a time can wait for a deletion, and another request is already
		// waiting. Newer requests can overtake r, so r might never get its turn. Its deadline is
		// near, so respond now and report that the deletion is delayed.
		r.respond(nil, d.overdue(open))
		return
	}
	splits := func(x *base.RangeDescriptor) bool { return t.splitting[x.Range] }
	if d.caller != nil || slices.ContainsFunc(d.ranges(), splits) {
		t.after(pollInterval, func() { t.submit(r) })
		return
	}
	d.caller, d.respondBy = r, until
	if begun {
		return
	}
	t.deletions[order] = d
	t.write([]mvcc.Op{put(catalogue.DeletionKey(order), catalogue.DeletionTable.Encode(&order))},
		func(_ base.Timestamp, err error) {
			if err != nil {
				d.respond(errDeletionInterrupted(err))
				return
			}
			d.poll()
		})
}

// resumeDeletions resumes the deletions that a previous placement leader left unfinished.
func (t *owners) resumeDeletions() {
	for _, order := range t.view.Catalogue.Deletions.All() {
		if t.deletions[*order] == nil {
			d := t.deletion(*order)
			t.deletions[*order] = d
			d.poll()
		}
	}
}

// deletion returns the initial state of a deletion. If the topic or keyspace is already gone from
// the catalogue, only the deletion record remains to be removed.
func (t *owners) deletion(order catalogue.Deletion) *deletion {
	d := &deletion{term: t.term, order: order, ends: make(map[string][]byte), inFlight: make(map[base.NodeID]bool)}
	if topic := t.view.Catalogue.Topic(order.Topic); topic != nil {
		d.description, d.reply, d.span = fmt.Sprintf("topic %q",
			topic.Name), &wire.PlacementReply{Topic: topic}, topic.Span()
		d.records = []base.Span{base.PointSpan(catalogue.TopicKey(topic.Name)), catalogue.GroupsSpan(topic.ID)}
		d.records = append(d.records, base.PointSpan(catalogue.OriginKey(0, topic.ID)))
	} else if k := t.view.Catalogue.Keyspace(order.Keyspace); k != nil {
		d.description, d.reply, d.span = fmt.Sprintf("keyspace %q",
			k.Name), &wire.PlacementReply{Keyspace: k}, keys.KeyspaceSpan(k.ID)
		d.records = []base.Span{
			base.PointSpan(catalogue.KeyspaceKey(k.Name)), base.PointSpan(catalogue.GCThresholdKey(k.ID)),
			catalogue.AutomaticIn(d.span),
		}
	}
	return d
}

// errBeingDeleted is the error for creating a topic or keyspace while another with the same name is
// still being deleted.
func errBeingDeleted(what, name string) error {
	return fault.New(fault.AlreadyExists, "%s %q is still being deleted, so its name is not free yet", what, name).
		WithRemedy("retry in a moment; `almanac cluster status` shows what the deletion is waiting for")
}

// errDeletionInterrupted returns the error for a deletion during which the placement leader may
// have changed. The error has the kind UnknownOutcome, because the deletion may have succeeded. In
// that case, a retry finds nothing to delete.
func errDeletionInterrupted(err error) error {
	return fault.Wrap(fault.UnknownOutcome, err,
		"the cluster's leader changed during the deletion, so the outcome is unknown; if the deletion had started, "+
			"the new leader will complete it")
}

// respond sends the result of the deletion to the waiting caller, if there is one.
func (d *deletion) respond(err error) {
	if r := d.caller; r != nil {
		d.caller = nil
		r.respond(d.reply, err)
	}
}

func (d *deletion) ranges() []*base.RangeDescriptor {
	return slices.Collect(d.view.Catalogue.Ranges.In(catalogue.RangesOf(d.span)))
}

// endTimeout is the timeout for one MethodEndRanges call. The call asks a node to close its ranges
// to new transactions, or to end their logs, before they are deleted.
const endTimeout = time.Second

// poll advances a deletion, and repeats until none of its ranges can acknowledge writes. It first
// asks the nodes to close the ranges to new transactions. It then asks them to seal the ranges'
// logs, which ends them permanently.
func (d *deletion) poll() {
	if d.Placement.term != d.term {
		d.respond(errDeletionInterrupted(notReady()))
		return
	}
	open := d.openRange()
	// Seal the logs only after every range has finished its transactions. Sealing ends a log
	// permanently, after which the range can no longer tell other ranges the outcome of a
	// transaction.
	if open == nil && !d.closed {
		d.closed = true
		clear(d.ends)
		open = d.openRange()
	}
	if open == nil {
		d.finish()
		return
	}
	pause := pollInterval
	if d.caller == nil {
		pause = planInterval
	} else if d.now >= d.respondBy {
		d.respond(d.overdue(open))
	}
	for _, x := range d.ranges() {
		for _, r := range x.Replicas {
			if !d.inFlight[r.Node] {
				d.requestEnd(r.Node)
			}
		}
	}
	d.after(pause, d.poll)
}

func (d *deletion) requestEnd(node base.NodeID) {
	d.inFlight[node] = true
	closes := !d.closed
	body := wire.Encode(&wire.EndRanges{Span: d.span, Close: closes})
	d.opts.Peers.Call(node, wire.MethodEndRanges, 0, body, endTimeout, func(body []byte, err error) {
		var ended wire.RangesEnded
		if err == nil {
			err = wire.Decode(body, &ended)
		}
		d.box.post(func() {
			delete(d.inFlight, node)
			if err == nil && closes != d.closed {
				for _, s := range ended.Spans {
					d.ends[string(s.Start)] = s.End
				}
			}
		})
	})
}

// openRange returns a range that has not finished the current step of the deletion, or nil if all
// have. Such a range could still acknowledge writes. Even if its nodes are down, they could come
// back.
func (d *deletion) openRange() *base.RangeDescriptor {
	for _, x := range d.ranges() {
		if !d.ended(x) {
			return x
		}
	}
	return nil
}

// ended reports whether range x has finished the current step of the deletion. x may have split
// without the catalogue knowing yet. ended therefore checks that every key of x is in some range
// that has confirmed the step. x also counts as finished if it has lost so many replicas that it
// can no longer commit.
func (d *deletion) ended(x *base.RangeDescriptor) bool {
	for at := x.Span.Start; bytes.Compare(at, x.Span.End) < 0; {
		end, ended := d.ends[string(at)]
		if !ended {
			goes := x.Commits
			if !d.closed { // wait for x if it can recover; other ranges may need its transaction outcomes
				goes = x.Survives
			}
			return !goes(d.lost(x))
		}
		at = end
	}
	return true
}

// overdue returns the error for a deletion request that has run out of time while the deletion is
// still waiting for a range.
func (d *deletion) overdue(open *base.RangeDescriptor) error {
	return fault.New(fault.UnknownOutcome, "%s", d.waitsFor(open)).OnRange(open.Range).
		WithRemedy("start the range's nodes so that the deletion can continue; if a node is permanently lost, remove " +
			"it: almanac cluster remove NODE")
}

// waitsFor explains to the user which range the deletion is waiting for.
func (d *deletion) waitsFor(open *base.RangeDescriptor) string {
	var nodes []base.NodeID
	for _, r := range open.Replicas {
		nodes = append(nodes, r.Node)
	}
	reason := ""
	if !d.closed {
		reason = "a transaction on that range is unfinished, or "
	}
	return fmt.Sprintf("%s is being deleted, and is waiting for range %d: %stoo few of its nodes %v are reachable",
		d.description, open.Range, reason, nodes)
}

// unfinished returns a problem report for each blocked deletion whose caller is no longer waiting
// for it.
func (t *owners) unfinished() (list []wire.Problem) {
	for _, d := range t.deletions {
		if open := d.openRange(); open != nil && d.caller == nil {
			list = append(list, wire.Problem{Text: d.waitsFor(open), Ranges: []base.RangeID{open.Range}})
		}
	}
	slices.SortFunc(list, func(a, b wire.Problem) int { return cmp.Compare(a.Text, b.Text) })
	return list
}

// finish queues the write that removes the topic or keyspace from the catalogue. After that write,
// it destroys the replicas.
func (d *deletion) finish() {
	d.submit(&request{serialized: true, done: func(_ []byte, err error) { d.respond(errDeletionInterrupted(err)) },
		do: func(now *term, r *request) {
			if now != d.term {
				r.respond(nil, notReady())
				return
			}
			ops := []mvcc.Op{remove(base.PointSpan(catalogue.DeletionKey(d.order)))}
			for _, s := range d.records {
				ops = append(ops, remove(s))
			}
			if d.reply != nil && d.reply.Keyspace != nil {
				// Record the ID and name of the deleted keyspace, because events may have guards
				// (conditions on keys) that refer to this ID. If a keyspace is later restored under
				// the same name, the guards use this record to find it.
				former := catalogue.Origin{Keyspace: d.order.Keyspace, Name: d.reply.Keyspace.Name}
				ops = append(ops, put(catalogue.OriginKey(former.Keyspace, 0), catalogue.OriginTable.Encode(&former)))
			}
			ranges := d.ranges()
			for _, x := range ranges {
				ops = append(ops, remove(base.PointSpan(catalogue.RangeKey(x.Span))),
					put(catalogue.DroppedKey(x.Range), catalogue.RangeTable.Encode(x)))
				if merge := catalogue.MergeKey(x.Range); d.view.Catalogue.Merges.Get(merge) != nil {
					ops = append(ops, remove(base.PointSpan(merge)))
				}
			}
			d.write(ops, func(asOf base.Timestamp, err error) {
				delete(d.owners.deletions, d.order)
				if err != nil {
					r.respond(nil, err)
					return
				}
				d.clear(ranges, asOf)
			})
		}})
}

// clear destroys the replicas of the deleted ranges, and then responds to the caller.
func (d *deletion) clear(ranges []*base.RangeDescriptor, asOf base.Timestamp) {
	until := d.now.Add(nodeWaitTimeout)
	if d.caller != nil {
		until = d.caller.waitDeadline(d.caller.arrived)
	}
	d.destroy(ranges, until, d.ended, func(sealed int) {
		if sealed < len(ranges) {
			d.reply.Pending = fmt.Sprintf("%d of its %d ranges still exist on a majority of their nodes",
				len(ranges)-sealed, len(ranges))
			d.opts.Logger.Warn(
				"deleted ranges are not destroyed yet: gateways with stale routes may still write to them",
				"pending", d.reply.Pending)
		}
		until := d.now // wait only for a deleted keyspace, whose name the nodes may have cached
		if d.reply.Keyspace != nil {
			until = until.Add(nameCacheTimeout)
		}
		d.owners.awaitCatalogue(asOf, until, func() { d.respond(nil) })
	})
}
