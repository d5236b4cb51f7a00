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

// changeAccess writes a change to users, roles or permissions. It responds once the change is
// enforced everywhere, meaning that each node has either confirmed the change or let its cached
// permissions expire. If the caller's deadline comes first, the response lists the nodes that lag
// behind.
func (t *owners) changeAccess(r *request, req *wire.ChangeAccess) error {
	if ready, err := t.levelReached(command.AccessLevel, "users and permissions", r); !ready {
		return err
	}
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

// responseMargin is how long before the caller's deadline a request stops waiting and sends its
// response.
const responseMargin = 500 * time.Millisecond

// never is a time that is never reached. While access control is disabled, the permissions that
// nodes cache do not expire, so their expiry time is set to this value.
const never = clock.Mono(1<<63 - 1)

// permissionsReport records the number of the latest permission change that a node enforces, and
// when the node reported it.
type permissionsReport struct {
	change     uint64
	reportedAt clock.Mono
}

// awaitPermissions responds to r once every node enforces the given permission change. A node
// enforces the change once it has confirmed the change or its cached permissions have expired. The
// argument `ends` is the latest time at which any node's outdated permissions expire. They expire
// earlier on a node that had already stopped sending heartbeats before the change.
func (t *owners) awaitPermissions(r *request, change uint64, ends clock.Mono) {
	var lagging []base.NodeID
	last := t.now // when the old permissions will have expired on every node
	for _, n := range t.view.Catalogue.Nodes.All() {
		known, until := t.permissions[n.Node], ends
		if ends != never { // count from the term's start at the earliest: the old leader may have renewed them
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
