package etcd

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/route/watch"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

const (
	// noWatch is the watch ID of a response that concerns no watch, or all of them.
	noWatch = -1
	// idleTicks is the number of seconds without a response after which a watch with the option
	// progress_notify reports its progress.
	idleTicks = 5

	// These are etcd's reasons for rejecting a watch.
	reasonEmptyRange  = "mvcc: watcher range is empty"
	reasonDuplicateID = "mvcc: duplicate watch ID provided on the WatchStream"
)

// watchServer implements etcd's Watch service.
type watchServer struct {
	*Server
	pb.UnimplementedWatchServer
}

// watchStream is one call of Watch. One goroutine receives the requests and prepares them, which
// may block. The handler's goroutine executes them and sends all responses.
type watchStream struct {
	*Server
	ctx     context.Context
	client  pb.Watch_WatchServer
	updates *watch.Stream
	count   atomic.Int64 // the number of watches, for the receiving goroutine

	// The remaining fields belong to the handler's goroutine.
	byID     map[int64]*watcher
	nextID   int64
	caller   *rbac.Caller // the permissions against which the watches were last checked
	checked  bool
	partial  bool // the last response was a fragment, so the next one must continue it
	notified int  // watches with the option progress_notify
}

// watcher is the state of one watch.
type watcher struct {
	*watch.Watch
	id       int64
	needs    rbac.Grant
	revision base.Timestamp // the revision in the last response's header
	notify   bool
	idle     int // ticks since the last response
}

// Watch implements pb.WatchServer.
func (s *watchServer) Watch(client pb.Watch_WatchServer) error {
	ctx, cancel := s.streamContext(client.Context())
	defer cancel(nil)
	wake, signal := newSignal()
	w := &watchStream{
		Server: s.Server, ctx: ctx, client: client, updates: s.watches.NewStream(signal),
		byID: make(map[int64]*watcher),
	}
	defer w.updates.Close()
	requests := make(chan func() error)
	go func() {
		if err := w.receive(requests); !errors.Is(err, io.EOF) { // after a half-close, the watches continue
			cancel(err)
		}
	}()
	ticker := time.NewTicker(time.Second)
	defer ticker.Stop()
	for {
		var err error
		accepted := requests
		if w.partial {
			accepted = nil
		}
		select {
		case <-ctx.Done():
			err = streamStatus(ctx)
		case execute := <-accepted:
			err = execute()
		case <-ticker.C:
			err = w.tick()
		case <-wake:
			var more bool
			if more, err = w.sendUpdates(); more {
				signal()
			}
		}
		if err != nil {
			return err
		}
	}
}

// receive passes the client's requests to the handler's goroutine, in order.
func (w *watchStream) receive(requests chan<- func() error) error {
	for created := false; ; {
		r, err := w.client.Recv()
		if errors.Is(err, io.EOF) && !created { // the client would otherwise wait forever
			return status.Error(codes.InvalidArgument, "the watch's requests ended without a create_request")
		}
		if err != nil {
			return err
		}
		var execute func() error
		switch {
		case r.GetCreateRequest() != nil:
			created = true
			execute, err = w.prepareCreate(r.GetCreateRequest())
		case r.GetCancelRequest() != nil:
			execute = func() error { return w.cancel(w.byID[r.GetCancelRequest().WatchId], "") }
		case r.GetProgressRequest() != nil:
			execute, err = w.prepareProgress(requests)
		}
		if err != nil {
			return err
		}
		if execute != nil { // as in etcd, an empty or unknown request is ignored
			select {
			case requests <- execute:
			case <-w.ctx.Done():
				return nil
			}
		}
	}
}

func (w *watchStream) prepareProgress(requests chan<- func() error) (func() error, error) {
	select { // wait until the preceding request has been executed, because it may add a watch
	case requests <- func() error { return nil }:
	case <-w.ctx.Done():
	}
	if w.count.Load() == 0 {
		return nil, nil // as in etcd, there is no response
	}
	var now base.Timestamp
	err := retryOnStream(w.ctx, func(ctx context.Context) (err error) {
		now, err = w.watches.FreshTimestamp(ctx)
		return err
	})
	return func() error { w.updates.RequestProgress(now); return nil }, err
}

// prepareCreate does the steps of creating a watch that may block.
func (w *watchStream) prepareCreate(r *pb.WatchCreateRequest) (execute func() error, err error) {
	reject := func(reason string) (func() error, error) { return func() error { return w.reject(reason) }, nil }
	if len(r.Key) == 0 {
		r.Key = []byte{0}
	}
	if r.StartRevision < 0 {
		return reject(rpctypes.ErrCompacted.Error())
	}
	in, name, unknown := w.streamKeyspace(w.ctx)
	if unknown != nil && !isKeyspaceError(unknown) {
		return nil, unknown
	}
	// Authorize first, so that the response does not reveal whether the keyspace exists.
	needs := rbac.OnKeys(rbac.Read, name, userSpan(r.Key, r.RangeEnd))
	switch err := w.authorizeWatch(needs); {
	case fault.KindOf(err) == fault.Unavailable:
		return nil, err
	case fault.KindOf(err) == fault.Unauthenticated && w.count.Load() > 0:
		return nil, w.credentialsEnded(err)
	case err != nil:
		return reject(StatusOf(w.ctx, err).Error())
	case unknown != nil:
		return reject(status.Convert(unknown).Message())
	case len(r.RangeEnd) > 0 && !isFromKey(r.RangeEnd) && bytes.Compare(r.Key, r.RangeEnd) >= 0:
		return reject(reasonEmptyRange)
	case max(len(r.Key), len(r.RangeEnd)) > w.maxKey+1:
		return reject(rpctypes.ErrGRPCRequestTooLarge.Error())
	}
	req := watch.Request{
		Span: in.span(r.Key, r.RangeEnd), From: base.Timestamp(r.StartRevision),
		WithPrev: r.PrevKv, Fragments: r.Fragment, Since: in.keyspaceSince,
		NoPuts:    slices.Contains(r.Filters, pb.WatchCreateRequest_NOPUT),
		NoDeletes: slices.Contains(r.Filters, pb.WatchCreateRequest_NODELETE),
	}
	err = retryOnStream(w.ctx, func(ctx context.Context) error { return w.watches.Prepare(ctx, &req) })
	x := &watcher{id: r.WatchId, needs: needs, notify: r.ProgressNotify}
	return func() error { return w.create(x, req) }, err
}

func (w *watchStream) authorizeWatch(needs rbac.Grant) error {
	return w.authorizer.Authorize(w.ctx, pb.Watch_Watch_FullMethodName, auth.Always(needs), nil)
}

func (w *watchStream) reject(reason string) error {
	return w.client.Send(&pb.WatchResponse{
		Header: w.header(0), WatchId: noWatch, Created: true, Canceled: true, CancelReason: reason,
	})
}

func (w *watchStream) create(x *watcher, req watch.Request) (err error) {
	// The permissions may have changed since the request was prepared.
	if err := w.authorizeWatch(x.needs); fault.KindOf(err) == fault.Unavailable {
		return unavailable(err)
	} else if err != nil {
		return w.reject(StatusOf(w.ctx, err).Error())
	}
	if x.id == 0 {
		for w.byID[w.nextID] != nil {
			w.nextID++
		}
		x.id = w.nextID
		w.nextID++
	} else if w.byID[x.id] != nil {
		return w.reject(reasonDuplicateID)
	}
	req.Tag = x
	switch x.Watch, x.revision, err = w.updates.Watch(req); {
	case fault.KindOf(err) == fault.Unavailable, fault.KindOf(err) == fault.Busy && len(w.byID) == 0:
		// Clients reconnect after this error, so a resumed watch can find a node that has room.
		return unavailable(err)
	case err != nil:
		return w.reject(messageWithRemedy(fault.As(err)))
	}
	w.byID[x.id] = x
	w.count.Add(1)
	if x.notify {
		w.notified++
	}
	return w.client.Send(&pb.WatchResponse{Header: w.header(x.revision), WatchId: x.id, Created: true})
}

// remove ends a watch, and returns the response that reports its end.
func (w *watchStream) remove(x *watcher, reason string) *pb.WatchResponse {
	x.Cancel()
	delete(w.byID, x.id)
	w.count.Add(-1)
	if x.notify {
		w.notified--
	}
	return &pb.WatchResponse{Header: w.header(x.revision), WatchId: x.id, Canceled: true, CancelReason: reason}
}

// cancel ends a watch. As in etcd, there is no response if the watch does not exist.
func (w *watchStream) cancel(x *watcher, reason string) error {
	if x == nil {
		return nil
	}
	return w.client.Send(w.remove(x, reason))
}

func (w *watchStream) tick() error {
	if w.notified > 0 {
		for _, x := range w.byID {
			if x.idle++; x.notify && x.idle > idleTicks {
				x.Report()
			}
		}
	}
	return w.checkPermissions()
}

// checkPermissions cancels the watches that the client may no longer have. It ends the stream if
// the client's credentials are no longer valid.
func (w *watchStream) checkPermissions() error {
	if len(w.byID) == 0 {
		return nil
	}
	caller, err := w.authorizer.Caller(w.ctx)
	switch {
	case fault.KindOf(err) == fault.Unavailable:
		return unavailable(err)
	case err != nil:
		return w.credentialsEnded(err)
	case caller == nil || w.checked && caller == w.caller:
		return nil
	}
	w.caller, w.checked = caller, true
	for _, x := range w.byID {
		err := w.authorizeWatch(x.needs)
		switch {
		case err == nil:
		case fault.KindOf(err) == fault.Unauthenticated:
			return w.credentialsEnded(err)
		case fault.KindOf(err) == fault.Unavailable, w.partial: // clients would take a cancellation for a fragment
			return unavailable(err)
		default:
			if err := w.cancel(x, StatusOf(w.ctx, err).Error()); err != nil {
				return err
			}
		}
	}
	return nil
}

// credentialsEnded returns the error that ends a stream whose credentials are no longer valid. It
// has etcd's text, but the code Unavailable, after which a client with a password logs in again and
// resumes its watches. With etcd's code, all watches would end when a login expires.
func (w *watchStream) credentialsEnded(err error) error {
	return status.Error(codes.Unavailable, status.Convert(StatusOf(w.ctx, err)).Message())
}

// maxUpdatesInARow limits how long updates can keep the stream from executing requests.
const maxUpdatesInARow = 64

// sendUpdates sends the pending updates, and reports whether there may be more.
func (w *watchStream) sendUpdates() (more bool, err error) {
	for range maxUpdatesInARow {
		u, ok := w.updates.Next()
		if !ok {
			return false, nil
		}
		// Check after taking the update, which may hold changes from after a revocation.
		if err := w.checkPermissions(); err != nil {
			return false, err
		}
		if err := w.send(&u); err != nil {
			return false, err
		}
	}
	return true, nil
}

func (w *watchStream) send(u *watch.Update) error {
	switch {
	case u.Stalled && requiresLeader(w.ctx):
		return rpctypes.ErrGRPCNoLeader
	case u.Stalled:
		return nil
	case u.Watch == nil:
		return w.sendProgress(u)
	}
	x := u.Watch.Tag.(*watcher)
	if w.byID[x.id] != x || u.Err == nil && len(u.Changes) == 0 && !w.partial && x.startsAfter(u.UpTo) {
		return nil
	}
	x.revision, x.idle, w.partial = u.UpTo, 0, u.Partial
	if u.Err == nil {
		return w.client.Send(&pb.WatchResponse{
			Header: w.header(u.UpTo), WatchId: x.id, Events: events(u.Changes, x.WithPrev), Fragment: u.Partial,
		})
	}
	r := w.remove(x, "")
	if r.CompactRevision = int64(u.Oldest); u.Oldest == 0 {
		r.CancelReason = messageWithRemedy(fault.As(u.Err))
	}
	return w.client.Send(r)
}

// startsAfter reports whether a client that resumed after the given revision would receive changes
// from before the watch's start. As in etcd, such progress is not reported.
func (x *watcher) startsAfter(revision base.Timestamp) bool {
	return x.From > revision+base.TimestampStep
}

func (w *watchStream) sendProgress(u *watch.Update) (err error) {
	for _, x := range w.byID {
		if x.startsAfter(u.UpTo) {
			return nil
		}
	}
	for n := u.Requests; n > 0 && err == nil; n-- {
		err = w.client.Send(&pb.WatchResponse{Header: w.header(u.UpTo), WatchId: noWatch})
	}
	return err
}

// events converts changes to etcd messages, in three allocations. It does not copy keys and values.
func events(changes []*feed.Change, withPrev bool) []*mvccpb.Event {
	n := len(changes)
	if withPrev {
		n *= 2
	}
	list, all := make([]*mvccpb.Event, len(changes)), make([]mvccpb.Event, len(changes))
	kvs := make([]mvccpb.KeyValue, 0, n)
	convert := func(kv *mvcc.KeyValue) *mvccpb.KeyValue {
		kvs = kvs[:len(kvs)+1]
		to := &kvs[len(kvs)-1]
		fill(to, kv)
		return to
	}
	for i, c := range changes {
		e := &all[i]
		if list[i], e.Kv = e, convert(&c.KeyValue); c.Deleted() {
			e.Type = mvccpb.DELETE
		}
		if c.Prev != nil {
			e.PrevKv = convert(c.Prev)
		}
	}
	return list
}
