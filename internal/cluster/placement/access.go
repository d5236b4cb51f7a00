package placement

import (
	"fmt"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// changeAccess changes who may do what. It answers once the change is in force: when every node has
// reported that it goes by it, or when the rights that silent nodes know have ended. If the
// caller's time is over before, the answer names these nodes.
func (t *owners) changeAccess(r *request, req *wire.ChangeAccess) error {
	if ready, err := t.levelReached(command.AccessLevel, "users and rights", r); !ready {
		return err
	}
	before := t.view.Catalogue.Rules
	if req.Rules.Changes != before.Changes+1 {
		return fault.New(fault.Conflict, "somebody else has changed who may do what").WithRemedy("try again")
	}
	ops := []mvcc.Op{put(catalogue.RulesKey(), catalogue.RulesTable.Encode(&req.Rules))}
	for _, record := range req.Put {
		ops = append(ops, put(record.Key, record.Value))
	}
	for _, key := range req.Delete {
		ops = append(ops, remove(base.PointSpan(key)))
	}
	if slices.ContainsFunc(ops, func(op mvcc.Op) bool { return !catalogue.AccessSpan().Contains(op.Span) }) {
		return fault.New(fault.Invalid, "a change of rights is to change other records")
	}
	t.write(ops, func(_ base.Timestamp, err error) {
		if err != nil {
			r.respond(nil, err)
			return
		}
		ends := t.now.Add(wire.PermissionsValidity)
		if !before.On {
			ends = never
		}
		t.awaitPermissions(r, req.Rules.Changes, ends)
	})
	return nil
}

// responseMargin is how long before the end of a caller's time it gets an answer.
const responseMargin = 500 * time.Millisecond

// never is when the rights end that nodes know while access is off.
const never = clock.Mono(1<<63 - 1)

// permissionsReport is the last change of rights that a node goes by, and when it said so.
type permissionsReport struct {
	change     uint64
	reportedAt clock.Mono
}

// awaitPermissions answers r once all nodes go by a change of rights. Those before it end at a time, and
// before that at nodes that have been silent since before the change.
func (t *owners) awaitPermissions(r *request, change uint64, ends clock.Mono) {
	var lagging []base.NodeID
	last := t.now // when the rights before have ended at all nodes
	for _, n := range t.view.Catalogue.Nodes.All() {
		known, until := t.permissions[n.Node], ends
		if ends != never { // an earlier placement may have answered the node until this one began
			until = min(ends, max(known.reportedAt, t.view.Since).Add(wire.PermissionsValidity))
		}
		if known.change < change && until > t.now {
			lagging, last = append(lagging, n.Node), max(last, until)
		}
	}
	reply := &wire.PlacementReply{}
	switch {
	case len(lagging) == 0:
	case r.deadline != 0 && t.now.Add(responseMargin) >= r.deadline || t.now.Sub(r.arrived) > wire.PermissionsValidity:
		reply.Pending = fmt.Sprintf("nodes %v have not heard of it, and let everybody do everything until they do",
			lagging)
		if last != never {
			reply.Pending = fmt.Sprintf("nodes %v have not heard of it, and may go by the rights before for %v more",
				lagging, last.Sub(t.now).Round(time.Second))
		}
	default:
		t.after(pollInterval, func() { t.awaitPermissions(r, change, ends) })
		return
	}
	r.respond(reply, nil)
}
