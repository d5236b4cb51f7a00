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
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// A topic or keyspace is deleted in steps. First a record orders the deletion, so that it goes on
// if placement moves. Its ranges then take part in no new transactions, and finish those that they
// are in: other ranges may learn from them how these end. Then all ranges end their logs: they
// acknowledge nothing any more, and neither split nor change their members. Once all have, one
// write takes the records of the topic or keyspace out of the catalogue, and its replicas are
// destroyed.

// deletion is the deletion of a topic or keyspace, as far as this placement has carried it.
type deletion struct {
	*term
	order       catalogue.Deletion
	description string // for users
	reply       *wire.PlacementReply
	span        base.Span            // which its ranges share
	records     []base.Span          // in the catalogue, without those of its ranges
	caller      *request             // waits for the end; nil: nobody does
	respondBy   clock.Mono           // when the caller hears that the deletion takes longer
	closed      bool                 // no transaction needs its ranges any more
	ends        map[string][]byte    // of the spans of ranges that have ended, or closed at first, by their starts
	inFlight    map[base.NodeID]bool // nodes that owe an answer
}

// drop deletes a topic or keyspace. It responds when no range acknowledges writes any more, or when
// the request's own waiting time is over. Only one caller at a time waits for a deletion, so that
// the next one finds nothing to delete.
func (t *owners) drop(r *request, order catalogue.Deletion) {
	d, begun := t.deletions[order]
	if !begun {
		d = t.deletion(order)
	}
	until := r.arrived.Add(r.waitDeadline(r.arrived).Sub(r.arrived) * 4 / 5)
	if open := d.openRange(); d.caller != nil && open != nil && t.now >= until {
		// Later callers can overtake this one, so its turn may not come in time.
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

// resumeDeletions takes over the deletions that an earlier placement has left.
func (t *owners) resumeDeletions() {
	for _, order := range t.view.Catalogue.Deletions.All() {
		if t.deletions[*order] == nil {
			d := t.deletion(*order)
			t.deletions[*order] = d
			d.poll()
		}
	}
}

// deletion returns the beginning of a deletion. If the catalogue has nothing else any more, only
// the order is left to delete.
func (t *owners) deletion(order catalogue.Deletion) *deletion {
	d := &deletion{term: t.term, order: order, ends: make(map[string][]byte), inFlight: make(map[base.NodeID]bool)}
	if topic := t.view.Catalogue.Topic(order.Topic); topic != nil {
		d.description, d.reply, d.span = fmt.Sprintf("topic %q", topic.Name), &wire.PlacementReply{Topic: topic}, topic.Span()
		d.records = []base.Span{base.PointSpan(catalogue.TopicKey(topic.Name)), catalogue.GroupsSpan(topic.ID)}
		d.records = append(d.records, base.PointSpan(catalogue.OriginKey(0, topic.ID)))
	} else if k := t.view.Catalogue.Keyspace(order.Keyspace); k != nil {
		d.description, d.reply, d.span = fmt.Sprintf("keyspace %q",
			k.Name), &wire.PlacementReply{Keyspace: k}, keys.KeyspaceSpan(k.ID)
		d.records = []base.Span{
			base.PointSpan(catalogue.KeyspaceKey(k.Name)), base.PointSpan(catalogue.GCThresholdKey(k.ID)),
		}
	}
	return d
}

// errBeingDeleted is the error if somebody wants to create what exists and is being deleted.
func errBeingDeleted(what, name string) error {
	return fault.New(fault.AlreadyExists, "%s %q exists until its deletion is done", what, name).
		WithRemedy("try again in a moment; almanac cluster status says what a deletion waits for")
}

// errDeletionInterrupted is the error if placement may have moved during a deletion. A caller that tried again
// could find nothing to delete.
func errDeletionInterrupted(err error) error {
	return fault.Wrap(fault.UnknownOutcome, err,
		"the cluster got a new leader during the deletion, which goes on with it if it had begun")
}

// respond tells the caller, if there is one, how the deletion went.
func (d *deletion) respond(err error) {
	if r := d.caller; r != nil {
		d.caller = nil
		r.respond(d.reply, err)
	}
}

func (d *deletion) ranges() []*base.RangeDescriptor {
	return slices.Collect(d.view.Catalogue.Ranges.In(catalogue.RangesOf(d.span)))
}

// endTimeout bounds one question to a node which ranges have ended there.
const endTimeout = time.Second

// poll asks all nodes that have replicas there, again and again, until no range acknowledges
// anything any more. While some node does not know how a range ends for good, nothing can be asked,
// and the replicas are destroyed at once.
func (d *deletion) poll() {
	if d.Placement.term != d.term {
		d.respond(errDeletionInterrupted(notReady()))
		return
	}
	open := d.openRange()
	if open == nil && !d.closed { // all at once, because a range that has ended tells transactions nothing
		d.closed = true
		clear(d.ends)
		open = d.openRange()
	}
	old := supported(d.view.Catalogue.Nodes.All(), command.Level) < command.EndLevel
	if open == nil || old || plant.On(plant.DeleteUnsealed) || plant.On(plant.DeleteByRecords) {
		d.finish()
		return
	}
	pause := pollInterval
	if d.caller == nil {
		pause = planInterval
	} else if d.now >= d.respondBy {
		d.respond(d.overdue(open))
	}
	// else it rises in a moment
	if v := d.opts.Store.Replica(base.SystemRange); v != nil && v.Level >= command.EndLevel {
		for _, x := range d.ranges() {
			for _, r := range x.Replicas {
				if !d.inFlight[r.Node] {
					d.requestEnd(r.Node)
				}
			}
		}
	}
	d.after(pause, d.poll)
}

func (d *deletion) requestEnd(node base.NodeID) {
	d.inFlight[node] = true
	closes := !d.closed
	body := (&wire.EndRanges{Span: d.span, Close: closes}).Append(nil)
	d.opts.Peers.Call(node, wire.MethodEndRanges, 0, body, endTimeout, func(body []byte, err error) {
		var ended wire.RangesEnded
		if err == nil {
			err = ended.Decode(body)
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

// openRange returns a range that may still acknowledge writes, perhaps only when its nodes return; nil
// if there is none.
func (d *deletion) openRange() *base.RangeDescriptor {
	for _, x := range d.ranges() {
		if !d.ended(x) {
			return x
		}
	}
	return nil
}

// ended says whether the keys of a range acknowledge nothing any more: they are in ranges that have
// ended, which may be more than the catalogue knows, or so many replicas are lost that the others
// can commit nothing.
func (d *deletion) ended(x *base.RangeDescriptor) bool {
	for at := x.Span.Start; bytes.Compare(at, x.Span.End) < 0; {
		end, ended := d.ends[string(at)]
		if !ended {
			goes := commits
			if !d.closed { // others may still have to learn from it how a transaction ended
				goes = survives
			}
			return !goes(x, d.lost(x))
		}
		at = end
	}
	return true
}

// overdue is the error for a caller whose deletion still waits for a range.
func (d *deletion) overdue(open *base.RangeDescriptor) error {
	return fault.New(fault.UnknownOutcome, "%s", d.waitsFor(open)).OnRange(open.Range).
		WithRemedy("start these nodes, and the deletion continues by itself; remove those that are permanently lost: " +
			"almanac cluster remove NODE")
}

// waitsFor says in a user's words that the deletion waits for a range.
func (d *deletion) waitsFor(open *base.RangeDescriptor) string {
	var nodes []base.NodeID
	for _, r := range open.Replicas {
		nodes = append(nodes, r.Node)
	}
	reason := ""
	if !d.closed {
		reason = "a transaction is not over there, or "
	}
	return fmt.Sprintf("%s is being deleted, and waits for range %d: %stoo few of its nodes %v answer",
		d.description, open.Range, reason, nodes)
}

// unfinished returns the deletions that nobody waits for any more, in a user's words.
func (t *owners) unfinished() (list []wire.Problem) {
	for _, d := range t.deletions {
		if open := d.openRange(); open != nil && d.caller == nil {
			list = append(list, wire.Problem{Text: d.waitsFor(open), Ranges: []base.RangeID{open.Range}})
		}
	}
	slices.SortFunc(list, func(a, b wire.Problem) int { return cmp.Compare(a.Text, b.Text) })
	return list
}

// finish takes the records out of the catalogue, after the writes before it.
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
				// Guards may contain the id, and must find a keyspace that is restored under the
				// name.
				former := catalogue.Origin{Keyspace: d.order.Keyspace, Name: d.reply.Keyspace.Name}
				ops = append(ops, put(catalogue.OriginKey(former.Keyspace, 0), catalogue.OriginTable.Encode(&former)))
			}
			ranges := d.ranges()
			for _, x := range ranges {
				ops = append(ops, remove(base.PointSpan(catalogue.RangeKey(x.Span))),
					put(catalogue.DroppedKey(x.Range), catalogue.RangeTable.Encode(x)))
			}
			d.write(ops, func(asOf base.Timestamp, err error) {
				delete(d.owners.deletions, d.order)
				switch {
				case err != nil:
					r.respond(nil, err)
				case plant.On(plant.DeleteUnsealed):
					d.respond(nil)
				default:
					d.clear(ranges, asOf)
				}
			})
		}})
}

// clear destroys the replicas of deleted ranges, and answers the caller.
func (d *deletion) clear(ranges []*base.RangeDescriptor, asOf base.Timestamp) {
	until := d.now.Add(nodeWaitTimeout)
	if d.caller != nil {
		until = d.caller.waitDeadline(d.caller.arrived)
	}
	d.destroy(ranges, until, d.ended, func(sealed int) {
		if sealed < len(ranges) {
			d.reply.Pending = fmt.Sprintf("%d of its %d ranges are still on a majority of their nodes",
				len(ranges)-sealed, len(ranges))
			d.opts.Logger.Warn("deleted ranges are not gone yet: gateways that do not know may still write to them",
				"pending", d.reply.Pending)
		}
		until := d.now // nodes don't remember the names of topics
		if d.reply.Keyspace != nil {
			until = until.Add(nameCacheTimeout)
		}
		d.owners.awaitCatalogue(asOf, until, func() { d.respond(nil) })
	})
}
