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
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// changeAccess writes a change to users, roles or permissions. It responds once every node has
// either confirmed the change or let its cached permissions expire. If the caller's deadline comes
// first, the response lists the nodes that may not enforce the change yet.
func (t *owners) changeAccess(r *request, req *wire.ChangeAccess) error {
	before := t.view.Catalogue.Rules
	if req.Rules.Changes != before.Changes+1 {
		return fault.New(fault.Conflict, "users or permissions were changed concurrently by another request").
			WithRemedy("retry the change")
	}
	ops := []mvcc.Op{put(catalogue.RulesKey(), catalogue.RulesTable.Encode(&req.Rules))}
	for _, record := range req.Put {
		ops = append(ops, put(record.Key, record.Value))
	}
	for _, key := range req.Delete {
		ops = append(ops, remove(base.PointSpan(key)))
	}
	if slices.ContainsFunc(ops, func(op mvcc.Op) bool { return !catalogue.AccessSpan().Contains(op.Span) }) {
		return fault.New(fault.Invalid,
			"a request to change users or permissions must modify only access control records")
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

// responseMargin is the time reserved for sending a response. A request stops waiting this long
// before the caller's deadline.
const responseMargin = 500 * time.Millisecond

// never is a time in the infinite future. It is the expiry time of the nodes' cached permissions
// while access control is disabled.
const never = clock.Mono(1<<63 - 1)

// permissionsReport records which version of the permissions a node enforces, and when the node
// reported that version.
type permissionsReport struct {
	change     uint64
	reportedAt clock.Mono
}

// awaitPermissions responds to r once every node enforces the given permission change. That is true
// of a node once it has confirmed the change, or once its cached permissions have expired.
//
// All outdated permissions expire by the time `ends`. A node's permissions expire sooner if the
// node stopped sending heartbeats before the change.
func (t *owners) awaitPermissions(r *request, change uint64, ends clock.Mono) {
	var lagging []base.NodeID
	// While access control stays disabled, a dead node has nothing to enforce. Live nodes must
	// still confirm, so that they accept new credentials.
	skipDead := ends == never && !t.view.Catalogue.Rules.On && t.view.Complete(t.now)
	last := t.now // when the old permissions will have expired on every node
	for _, n := range t.view.Catalogue.Nodes.All() {
		known, until := t.permissions[n.Node], ends
		if ends != never { // the previous leader may have renewed the node's permissions until this term began
			until = min(ends, max(known.reportedAt, t.view.Since).Add(wire.PermissionsValidity))
		}
		if skipDead && !t.view.Alive(n.Node, t.now) {
			continue
		}
		if known.change < change && until > t.now {
			lagging, last = append(lagging, n.Node), max(last, until)
		}
	}
	reply := &wire.PlacementReply{}
	switch {
	case len(lagging) == 0:
	case r.deadline != 0 && t.now.Add(responseMargin) >= r.deadline || t.now.Sub(r.arrived) > wire.PermissionsValidity:
		reply.Pending = fmt.Sprintf("nodes %v have not received the change, and allow all requests until they do",
			lagging)
		if last != never {
			reply.Pending = fmt.Sprintf(
				"nodes %v have not received the change, and may use the old permissions for another %v",
				lagging, last.Sub(t.now).Round(time.Second))
		}
	default:
		t.after(pollInterval, func() { t.awaitPermissions(r, change, ends) })
		return
	}
	r.respond(reply, nil)
}
