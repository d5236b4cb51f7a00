package placement

import (
	"cmp"
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// order carries out a user's request to change a replication chain. It works one step at a time,
// and responds when the change is complete. A change that could lose acknowledged writes requires
// the user's explicit consent.
func (t *chains) order(r *request, o *allocator.ChainOrder) error {
	if !t.complete(r) {
		return nil
	}
	retry := func(reason string) {
		if r.deadline != 0 && t.now.Add(resubmitDelay) >= r.deadline {
			r.respond(nil, fault.New(fault.Deadline, "range %d has not been changed yet: %s",
				o.Range, reason).OnRange(o.Range).
				WithRemedy("check the chain's state with `almanac cluster chains`, then repeat the command"))
			return
		}
		t.after(resubmitDelay, func() { t.submit(r) })
	}
	if t.changing[o.Range] {
		retry("another change is in progress")
		return nil
	}
	step, loses, err := t.view.Pass(t.now).Order(o)
	switch {
	case err != nil:
		return err
	case loses != "" && (o.DryRun || !o.AcceptDataLoss):
		t.warnDataLoss(r, o, loses)
	case step.Reason == "" || o.DryRun:
		t.show(r, o.Range, "")
	case !t.begin(step): // wait until the departing replicas can no longer serve reads
		retry(step.Reason)
	default:
		t.write([]allocator.ChainStep{step}, func(err error) {
			switch {
			case fault.KindOf(err) == fault.Conflict, err == nil && step.More:
				retry(step.Reason)
			case err != nil:
				r.respond(nil, err)
			case o.Do == allocator.RecoverChain:
				t.markLoss(r, o, t.now.Add(markLossTimeout))
			default:
				t.show(r, o.Range, "")
			}
		})
	}
	return nil
}

// markLossTimeout is how long a recovered chain may take to accept its first write.
const markLossTimeout = 15 * time.Second

// markLoss ends the watches of a recovered chain, which may have delivered writes that are now
// lost. It then responds to the request.
func (t *chains) markLoss(r *request, o *allocator.ChainOrder, until clock.Mono) {
	d := t.view.Catalogue.Range(o.Range)
	if d == nil || d.Topic != 0 {
		t.show(r, o.Range, "")
		return
	}
	head := cmp.Or(t.view.Leader(o.Range, t.now), o.Nodes[0])
	h := command.Header{Kind: command.KindMarkLoss, SpanEpoch: d.SpanEpoch}
	t.proposeAt(head, o.Range, h, &command.MarkLoss{}, confirmTimeout, func(_ *command.Result, err error) {
		switch {
		case err == nil:
			t.show(r, o.Range, "")
		case t.now < until:
			t.after(pollInterval, func() { t.markLoss(r, o, until) })
		default:
			r.respond(nil, fault.Wrap(fault.UnknownOutcome, err,
				"range %d was recovered, but its watches may not have been ended", o.Range).OnRange(o.Range).
				WithRemedy("see `almanac cluster chains`, and restart the programs that watch the range's keys"))
		}
	})
}

// show responds with the current state of a chain.
func (t *chains) show(r *request, id base.RangeID, loses string) {
	c, err := t.view.Pass(t.now).ChainState(id)
	r.respond(&wire.PlacementReply{Chains: []allocator.ChainState{c}, Loses: loses}, err)
}

// warnDataLoss tells the user which data the requested change could lose. In a dry run, the warning
// is a normal response; otherwise it is an error.
//
// It first queries the replica on the node that the request names. The warning then includes the
// revision up to which that replica has all writes.
func (t *chains) warnDataLoss(r *request, o *allocator.ChainOrder, loses string) {
	req := wire.ReadRequest{Local: true}
	t.opts.Peers.Call(o.Nodes[0], wire.MethodRead, o.Range, req.Append(nil), confirmTimeout,
		func(body []byte, err error) {
			var has wire.ReadReply
			if err == nil {
				err = has.Decode(body)
			}
			t.box.post(func() {
				if err == nil {
					loses = fmt.Sprintf("node %d is known to have all writes up to revision %d; %s",
						o.Nodes[0], has.At, loses)
				}
				if o.DryRun {
					t.show(r, o.Range, loses)
					return
				}
				r.respond(nil, fault.New(fault.Invalid, "acknowledged writes may be lost: %s", loses).OnRange(o.Range).
					WithRemedy(
						"nothing was changed; if you accept the loss, repeat the command with --accept-data-loss"))
			})
		})
}
