package router

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// Record reads one record of a table; ok is false if there is none.
func Record[T any](ctx context.Context, r *Router, table *catalogue.Table[T], key []byte) (t T, ok bool, err error) {
	list, err := Records(ctx, r, table, base.PointSpan(key), false)
	if err != nil || len(list) == 0 {
		return t, false, err
	}
	return list[0], true, nil
}

// Records reads the records of a table in a span, linearizably. If there must be some, it waits for
// the first one: the catalogue may not be written yet.
func Records[T any](ctx context.Context, r *Router, table *catalogue.Table[T], span base.Span, mustExist bool) ([]T, error) {
	return records(ctx, r, table, wire.Read{Span: span}, mustExist)
}

func records[T any](ctx context.Context, r *Router, table *catalogue.Table[T], read wire.Read, mustExist bool) ([]T, error) {
	kvs, err := r.encodedRecords(ctx, read, mustExist)
	if err != nil {
		return nil, err
	}
	return mvcc.DecodeValues(kvs, table.Decode)
}

// encodedRecords reads records of the catalogue with their revisions. See Records.
func (r *Router) encodedRecords(ctx context.Context, read wire.Read, mustExist bool) ([]mvcc.KeyValue, error) {
	t := newReadTask(wire.ReadRequest{Newest: true, Reads: []wire.Read{read}})
	t.mustExist = mustExist
	if err := r.do(ctx, &t.Request); err != nil {
		return nil, actionableCause(err)
	}
	return t.reply.Results[0].KVs, nil
}

// actionableCause returns the error behind a missed deadline if it tells the user what to do.
func actionableCause(err error) error {
	if f := fault.As(err); f.Kind == fault.Deadline && f.Cause != nil {
		if cause := fault.As(f.Cause); cause.Remedy != "" {
			return cause
		}
	}
	return err
}

// Ranges returns the range descriptors whose records are in a span, such as catalogue.RangesOf
// returns, and at most limit of them unless that is 0. If the span has all records, it waits until
// there are some.
func (r *Router) Ranges(ctx context.Context, in base.Span, limit int64) ([]base.RangeDescriptor, error) {
	read := wire.Read{Span: in, Options: mvcc.RangeOptions{Limit: limit}}
	return records(ctx, r, &catalogue.RangeTable, read, in.Contains(catalogue.RangesSpan()))
}

// Access reads who may do what, linearizably.
func (r *Router) Access(ctx context.Context) (*rbac.Snapshot, error) {
	t := newReadTask(wire.ReadRequest{Newest: true, Reads: []wire.Read{{Span: catalogue.AccessSpan()}}})
	if err := r.do(ctx, &t.Request); err != nil {
		return nil, actionableCause(err)
	}
	all := catalogue.NewMemory()
	for _, kv := range t.reply.Results[0].KVs {
		if err := all.Put(kv.Key, kv.Value); err != nil {
			return nil, err
		}
	}
	return all.AccessSnapshot(), nil
}

// placementTimeout bounds a change of the catalogue whose context has no nearer deadline:
// new ranges must elect leaders.
const placementTimeout = 15 * time.Second

// CallPlacement sends a request to placement. A change that may have been made is tried again
// only if a second time changes nothing more.
func (r *Router) CallPlacement(ctx context.Context, req *wire.PlacementRequest) (*wire.PlacementReply, error) {
	// A node that has just started knows no level yet. Then placement waits, or refuses the
	// request.
	if what, level := req.Newer(); r.store.Level() > 0 && r.store.Level() < level {
		return nil, fault.New(fault.Unavailable, "not every node of the cluster is known to support %s", what).
			WithRemedy("try again in a moment; if it stays so, run this version on all nodes")
	}
	timeout := placementTimeout
	if req.ChangeAccess != nil {
		timeout += wire.PermissionsValidity
	}
	body, err := r.callSystem(ctx, timeout, wire.MethodPlacement, req.Append(nil), &Request{
		Writes: !req.Reads(),
		Repeatable: req.Reads() || req.Register != nil || req.CreateGroup != nil || req.SetGroup != nil ||
			req.Split != nil ||
			req.AlterKeyspace != nil || req.AlterTopic != nil || req.TopicReady != nil || req.OpenRestored != nil,
	})
	if err != nil {
		if f := fault.As(err); f.Kind == fault.UnknownOutcome && f.Remedy == "" {
			return nil, f.WithRemedy("look whether the change was made before trying again")
		}
		return nil, err
	}
	reply := &wire.PlacementReply{}
	return reply, reply.Decode(body)
}

// Heartbeat reports to placement and returns its answer.
func (r *Router) Heartbeat(ctx context.Context, h *wire.Heartbeat) (*wire.HeartbeatReply, error) {
	body, err := r.callSystem(ctx, r.opts.Timeout, wire.MethodHeartbeat, h.Append(nil), &Request{})
	if err != nil {
		return nil, err
	}
	reply := &wire.HeartbeatReply{}
	if err := reply.Decode(body); err != nil {
		return nil, err
	}
	r.invalidate(reply.AsOf)
	for _, d := range reply.Create { // they are newer than what this node has
		r.Remember(d)
	}
	return reply, nil
}

// callSystem calls a method at the leader of the system range. The node may have frozen, so it
// gets a report only for as long as one attempt may take, and a change, whose outcome would be
// unknown then, only once it has proved that it leads.
func (r *Router) callSystem(
	ctx context.Context, timeout time.Duration, m wire.Method, body []byte, q *Request,
) (reply []byte, err error) {
	ctx, cancel := within(ctx, r.timeout(timeout))
	defer cancel()
	handleReply := func(b []byte, err error) {
		q.step(func() {
			reply = b
			q.handleError(err)
		})
	}
	q.Span = base.PointSpan(r.opts.System().Span.Start)
	q.Task = Attempt(func(q *Request) {
		to, attempt := q.Leader(), min(q.Left(), r.opts.Attempt)
		if m != wire.MethodPlacement {
			r.peers.Call(to, m, base.SystemRange, body, attempt, handleReply)
			return
		}
		r.peers.Call(to, wire.MethodReadIndex, base.SystemRange, (&wire.ReadIndex{Newest: true}).Append(nil), attempt,
			func(_ []byte, err error) {
				switch {
				case err != nil:
					q.HandleResponse(err)
				case q.Sent():
					r.routes.setLeader(base.SystemRange, to)
					r.peers.Call(to, m, base.SystemRange, body, q.Left(), handleReply)
				}
			})
	})
	at, _ := ctx.Deadline()
	if err := r.await(ctx, time.Until(at), q); err != nil {
		return nil, actionableCause(err)
	}
	return reply, nil
}
