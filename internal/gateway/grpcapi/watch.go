package grpcapi

import (
	"context"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/watch"
)

// watchProgressInterval is how long a watch stays without a response before it reports its
// progress.
const watchProgressInterval = 5 * time.Second

// Watch implements almanacv1.KVServer.
func (s *kvServer) Watch(r *almanacv1.WatchRequest, stream almanacv1.KV_WatchServer) error {
	ctx, cancel := context.WithCancelCause(stream.Context())
	defer cancel(nil)
	defer context.AfterFunc(s.stopping, func() { cancel(errStopping()) })()
	err := s.watch(ctx, r, stream.Send)
	if ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	return s.status(err)
}

func (s *kvServer) watch(
	ctx context.Context, r *almanacv1.WatchRequest, send func(*almanacv1.WatchResponse) error,
) error {
	req, err := s.watchRequest(ctx, r)
	if fault.KindOf(err) == fault.Deadline { // the stream has no deadline of its own, so clients retry
		return fault.Wrap(fault.Unavailable, err, "this node cannot start the watch")
	}
	if err != nil {
		return err
	}
	wake := make(chan struct{}, 1)
	updates := s.watches.NewStream(func() {
		select {
		case wake <- struct{}{}:
		default:
		}
	})
	defer updates.Close()
	w, after, err := updates.Watch(req)
	if err == nil {
		err = send(&almanacv1.WatchResponse{Revision: uint64(after), StartedAt: uint64(req.Now)})
	}
	idle := time.NewTimer(watchProgressInterval)
	defer idle.Stop()
	for err == nil {
		u, ok := updates.Next()
		switch {
		case ctx.Err() != nil: // for example, the client has lost its permission
			return ctx.Err()
		case u.Err != nil:
			return u.Err
		case u.Stalled:
			return fault.New(fault.Unavailable, "this node has not reached a range of the watched keys for %v",
				watch.StallTimeout).WithRemedy("resume the watch on another node, or check `almanac cluster status`")
		case ok:
			err = send(watchResponse(&u))
			idle.Reset(watchProgressInterval)
			continue
		}
		select {
		case <-wake:
		case <-idle.C:
			w.Report()
		case <-ctx.Done():
		}
	}
	return err
}

func (s *kvServer) watchRequest(ctx context.Context, r *almanacv1.WatchRequest) (req watch.Request, err error) {
	if r.FromRevision > uint64(base.MaxTimestamp) {
		return req, fault.New(fault.Invalid, "%d is not a valid revision", r.FromRevision).
			WithRemedy("use the revision after one that a read or write returned")
	}
	req = watch.Request{
		From: base.Timestamp(r.FromRevision), WithPrev: r.PrevKv, Fragments: true, Resumed: r.StartedAt != 0,
	}
	// Look up the keyspace first, so that it is not younger than the timestamp.
	in := space{keyResolver: s.keyResolver}
	in.id, req.Since, err = s.keys.KeyspaceSince(ctx, r.Keyspace)
	if err == nil && r.StartedAt != 0 && uint64(req.Since) > r.StartedAt {
		err = fault.New(fault.NotFound, "keyspace %q was deleted and created again during the watch", r.Keyspace).
			WithRemedy("read the keys again, and start a new watch")
	}
	if err == nil {
		req.Span, err = in.span(watchRange(r))
	}
	if err == nil {
		err = s.watches.Prepare(ctx, &req)
	}
	return req, err
}

// watchRange returns a range request that selects the same keys as the watch.
func watchRange(r *almanacv1.WatchRequest) *almanacv1.RangeRequest {
	return scanRange(&almanacv1.ScanRequest{Start: r.GetStart(), End: r.GetEnd()})
}

func watchResponse(u *watch.Update) *almanacv1.WatchResponse {
	r := &almanacv1.WatchResponse{Revision: uint64(u.UpTo), Changes: make([]*almanacv1.KeyChange, len(u.Changes))}
	for i, c := range u.Changes {
		r.Changes[i] = &almanacv1.KeyChange{Kv: keyValue(&c.KeyValue), Deleted: c.Deleted()}
		if c.Prev != nil {
			r.Changes[i].PrevKv = keyValue(c.Prev)
		}
	}
	return r
}
