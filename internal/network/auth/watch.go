package auth

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// watch cancels a stream or a waiting call when its caller loses permission for it.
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

// Watch keeps checking the permissions of a unary call that blocks for a long time. The returned
// context is cancelled when the caller's credentials become invalid, or when the caller loses a
// needed grant. The handler must call the returned function when it finishes. That function returns
// the reason for the denial, or nil if there was none.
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

// require records the permissions that the call needs, and checks that the caller has them. The
// arguments are the results of the call's authorization rule.
func (w *watch) require(needs []rbac.Grant, err error) {
	w.mu.Lock()
	if w.authenticated = errors.Is(err, errAuthenticated); !w.authenticated {
		w.needs, w.denial = needs, err
	}
	w.mu.Unlock()
	w.check()
}

// check cancels the watched call or stream if the caller has lost permission for it. It skips a
// stream that needs no grants of its own, because each request on such a stream is authorized
// separately.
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

// AuthorizeStreams ends the streams and waiting calls whose callers have lost permission for them.
// Call it periodically, because credentials also expire.
func (g *Authorizer) AuthorizeStreams() {
	// Skip the checks until the access control records have been installed. A check would block
	// until then, which would deadlock: the goroutine that installs the records also calls this
	// method.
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
