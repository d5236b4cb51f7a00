package auth

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// watch tracks the permissions of one stream or long-running call, and cancels it if the user loses
// them.
type watch struct {
	authorizer *Authorizer
	method     string
	ctx        context.Context
	cancel     context.CancelCauseFunc

	mu            sync.Mutex
	needs         []rbac.Grant
	authenticated bool // the call needs valid credentials, but no particular grant
	denial        error
}

// watchSet holds the watches of the calls in progress.
type watchSet struct {
	mu  sync.Mutex
	all map[*watch]struct{}
}

// Watch keeps checking the user's permissions during a long-running unary call. It cancels the
// returned context if the user's credentials become invalid, or if the user loses a needed grant.
// The handler must call the returned function when it finishes. That function returns the
// permission error, or nil if there was none.
func (g *Authorizer) Watch(
	ctx context.Context, method string, needs ...rbac.Grant,
) (_ context.Context, done func() error) {
	w := g.newWatch(ctx, method)
	w.require(needs, nil)
	return w.ctx, func() error {
		w.close()
		return w.denied()
	}
}

func (g *Authorizer) newWatch(ctx context.Context, method string) *watch {
	w := &watch{authorizer: g, method: method}
	w.ctx, w.cancel = context.WithCancelCause(context.WithValue(ctx, credentialsKey{}, credentialsOf(ctx)))
	g.watches.mu.Lock()
	defer g.watches.mu.Unlock()
	if g.watches.all == nil {
		g.watches.all = make(map[*watch]struct{})
	}
	g.watches.all[w] = struct{}{}
	return w
}

func (w *watch) close() {
	w.authorizer.watches.mu.Lock()
	delete(w.authorizer.watches.all, w)
	w.authorizer.watches.mu.Unlock()
	w.cancel(nil)
}

// require records the permissions that the call needs, and checks that the user has them. Pass it
// the two values that the method's authorization rule returned.
func (w *watch) require(needs []rbac.Grant, err error) {
	w.mu.Lock()
	if w.authenticated = errors.Is(err, errAuthenticated); !w.authenticated {
		w.needs, w.denial = needs, err
	}
	w.mu.Unlock()
	w.check()
}

// check cancels the watched call or stream if its user has lost permission for it. Some streams
// need no permission of their own, because each request on them is authorized separately. Those
// streams are not checked.
func (w *watch) check() {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.denial == nil && (w.authenticated || len(w.needs) > 0) {
		c, err := w.authorizer.Caller(w.ctx)
		if err == nil && c != nil {
			if err = c.May(w.needs...); err == nil && w.authenticated {
				err = c.Admitted()
			}
		}
		w.denial = err
		w.authorizer.auditDenial(w.ctx, w.method, w.needs, err)
	}
	if w.denial != nil {
		w.cancel(w.denial)
	}
}

func (w *watch) denied() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.denial
}

// Lapsed reports whether the node has ended a stream because the client's credentials have expired,
// or because the node can no longer verify them. The client may then continue on a new stream.
func Lapsed(stream context.Context) bool {
	kind := fault.KindOf(context.Cause(stream))
	return kind == fault.Unauthenticated || kind == fault.Unavailable
}

// AuthorizeStreams rechecks the permissions of all open streams and long-running calls, and ends
// those that are no longer allowed. Call it periodically, because credentials can expire without
// any change to the access control records.
func (g *Authorizer) AuthorizeStreams() {
	// Do nothing until this node has loaded the access control records. A permission check would
	// wait for them. That would deadlock, because the goroutine that loads the records also calls
	// this method.
	if !g.hasRecords() || g.Open() && !g.opts.Encrypted {
		return
	}
	g.watches.mu.Lock()
	all := slices.Collect(maps.Keys(g.watches.all))
	g.watches.mu.Unlock()
	for _, w := range all {
		w.check()
	}
}
