// Package auth is the authentication and authorization middleware of the gateways. Each API method
// has a Rule, which computes the grants that a request needs. An Authorizer checks those grants
// against the caller's permissions. The gateways supply the rules, and the node supplies the access
// control records. The Authorizer also enforces the rate limits of users.
package auth

import (
	"cmp"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/audit"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// Options configures an Authorizer.
type Options struct {
	// Mono returns the monotonic time.
	Mono func() clock.Mono
	// OracleMS returns a lower bound of the timestamp oracle's current time, in ms since 1970.
	// Credentials expire by this clock.
	OracleMS func() int64
	// Validity is how long cached permissions remain valid after the node has confirmed that they
	// are current. The period starts when the node sends the request for confirmation, not when the
	// response arrives.
	Validity time.Duration
	// Closed is set if access control was enabled before the node restarted. In that case, calls
	// block until the node has received the current permissions.
	Closed bool
	// Encrypted is set if the node accepts TLS connections. While access control is disabled, every
	// TLS connection must present a client certificate.
	Encrypted bool
	// Audit records denied calls, logins and administrative changes. It is nil if there is no audit
	// log.
	Audit *audit.Log
	// RateLimited is called for each request that a user's rate limit rejects. It may be nil.
	RateLimited func()
	// AwaitsRestore reports whether the cluster waits for a restore. It may be nil.
	AwaitsRestore func(context.Context) bool
}

// Authorizer authenticates and authorizes calls. It is safe for concurrent use.
type Authorizer struct {
	opts     Options
	open     atomic.Bool   // set while access control is disabled
	known    chan struct{} // closed once any access control records are installed, even if only root's
	state    atomic.Pointer[accessState]
	watches  watchSet
	stopping atomic.Bool // see StopPacing
}

// accessState is this node's cached copy of the access control records.
type accessState struct {
	records *rbac.Snapshot
	until   atomic.Int64      // when this copy becomes stale, as a clock.Mono; from then on, only root can make calls
	callers sync.Map          // cache of *rbac.Caller by callerKey
	meters  map[string]*Meter // of the users who have rate limits
	// rootOnly is set if this copy holds only the records of the user root. The node saved those
	// records to disk before it restarted.
	rootOnly bool
}

// New returns an Authorizer that allows every call until Install is called. If o.Closed is set,
// calls instead wait until the access control records are installed.
func New(o Options) *Authorizer {
	g := &Authorizer{opts: o, known: make(chan struct{})}
	g.state.Store(&accessState{records: rbac.NewSnapshot(rbac.Rules{}, nil, nil, nil)})
	if !o.Closed {
		close(g.known)
		g.open.Store(true)
	}
	return g
}

// Known returns the version of this node's access control records (rbac.Rules.Changes). The second
// result is false until the node has received the complete records.
func (g *Authorizer) Known() (change uint64, known bool) {
	if !g.hasRecords() {
		return 0, false
	}
	r := g.state.Load()
	return r.records.Rules.Changes, !r.rootOnly
}

// hasRecords reports whether any access control records are installed. Until they are, calls have
// to wait.
func (g *Authorizer) hasRecords() bool {
	select {
	case <-g.known:
		return true
	default:
		return false
	}
}

// InstallRoot installs only the access control records of the user root. This lets root
// authenticate on a restarted node that cannot reach a quorum. The argument must come from
// rbac.Snapshot.RootOnly. InstallRoot does nothing if the Authorizer already has records. It must
// not run concurrently with Install.
func (g *Authorizer) InstallRoot(b *rbac.Snapshot) {
	if !g.hasRecords() {
		g.state.Store(&accessState{records: b, rootOnly: true})
		close(g.known)
	}
}

// Install replaces the access control records, and rechecks the permissions of open streams. The
// argument `requestedAt` is when the node requested the records, and their validity period starts
// then. The caller must ensure that the records were current at some time after `requestedAt`.
func (g *Authorizer) Install(b *rbac.Snapshot, requestedAt clock.Mono) {
	r := &accessState{records: b, meters: g.updateMeters(g.state.Load().meters, b)}
	r.until.Store(int64(requestedAt.Add(g.opts.Validity)))
	g.state.Store(r)
	g.open.Store(!b.Rules.On)
	if !g.hasRecords() {
		close(g.known)
	}
	g.AuthorizeStreams()
}

// Confirm renews the cached access control records, so that their validity period now starts at
// `requestedAt`. The argument `change` is a version number of the records. The caller must know
// that this version was current at some time after `requestedAt`. Confirm does nothing if the cache
// holds a different version.
func (g *Authorizer) Confirm(change uint64, requestedAt clock.Mono) {
	if r := g.state.Load(); r.records.Rules.Changes == change && !r.rootOnly {
		r.until.Store(int64(requestedAt.Add(g.opts.Validity)))
	}
}

// Open reports whether access control is disabled, so that every call is allowed.
func (g *Authorizer) Open() bool { return g.open.Load() }

// Authenticate checks the credentials in ctx and returns the caller's identity. It does so even if
// access control is disabled.
func (g *Authorizer) Authenticate(ctx context.Context) (*rbac.Caller, error) {
	return g.authenticate(g.state.Load(), credentialsOf(ctx))
}

// KeepsAdmin reports whether the caller would still be an administrator if b replaced the current
// access control records. It also requires that the caller's credentials never expire or can be
// renewed. This check keeps administrators from locking themselves out.
func (g *Authorizer) KeepsAdmin(ctx context.Context, b *rbac.Snapshot) bool {
	v := credentialsOf(ctx)
	if isLogin(v.token) { // a login token expires, but a user with a password can log in again
		c, err := g.verifyLogin(g.state.Load().records, v.token)
		return err == nil && b.Users[c.User] != nil && len(b.Users[c.User].Password) > 0 &&
			b.Permissions(c.User).Allow(rbac.OnCluster(rbac.Admin))
	}
	c, err := g.authenticate(&accessState{records: b}, v)
	return err == nil && c.ExpiresMS == 0 && c.May(rbac.OnCluster(rbac.Admin)) == nil
}

// authResult is a cached authentication result. Calls that arrive together share one authResult.
type authResult struct {
	caller *rbac.Caller
	err    error
}

type authResultKey struct{}

// WithCaller authenticates the caller and returns a context that caches the result. Use it for
// calls that arrived together, so that they are authenticated only once.
func (g *Authorizer) WithCaller(ctx context.Context) context.Context {
	c, err := g.Caller(ctx)
	if c == nil && err == nil && !g.opts.Encrypted {
		return ctx
	}
	return context.WithValue(ctx, authResultKey{}, &authResult{c, err})
}

// Caller authenticates a call and returns the identity of the caller. While access control is
// disabled, every call is allowed, and the identity is nil.
func (g *Authorizer) Caller(ctx context.Context) (*rbac.Caller, error) {
	if f, ok := ctx.Value(authResultKey{}).(*authResult); ok {
		return f.caller, f.err
	}
	if g.open.Load() {
		return nil, g.requireCertificate(ctx)
	}
	r, err := g.await(ctx)
	if err != nil {
		return nil, err
	}
	if !r.records.Rules.On {
		return nil, g.requireCertificate(ctx)
	}
	v := credentialsOf(ctx)
	if last := v.cached.Load(); last != nil && last.state == r {
		return last.caller, g.checkCaller(r, last.caller)
	}
	c, err := g.authenticate(r, v)
	if err != nil {
		// prefer the error about stale records, because newer ones may accept the credentials
		return nil, cmp.Or(g.checkStale(r), err)
	}
	v.cached.Store(&cachedAuth{r, c})
	return c, g.checkCaller(r, c)
}

// UserName returns the name of the caller for logs and traces, or "" if access control is disabled
// or the credentials are not valid. It never blocks.
func (g *Authorizer) UserName(ctx context.Context) string {
	if g.hasRecords() {
		if c, _ := g.Caller(ctx); c != nil {
			return c.User
		}
	}
	return ""
}

// await returns the access control records. If the node has just started, await blocks until the
// records have arrived.
func (g *Authorizer) await(ctx context.Context) (*accessState, error) {
	if !g.hasRecords() { // avoid the select if possible, because it locks a channel that all calls share
		select {
		case <-g.known:
		case <-ctx.Done():
			return nil, fault.New(fault.Unavailable,
				"this node has just started and has not received the access control records yet").
				WithRemedy("retry shortly; if the error persists, check that a majority of the nodes is running")
		}
	}
	return g.state.Load(), nil
}

// Records returns this node's cached access control records, so that the caller can check the given
// user's credentials. It does not contact other nodes. The caller must not modify the records.
func (g *Authorizer) Records(ctx context.Context, user string) (*rbac.Snapshot, error) {
	r, err := g.await(ctx)
	if err == nil && user != rbac.Root {
		err = g.checkStale(r)
	}
	if err != nil {
		return nil, err
	}
	return r.records, nil
}

// requireCertificate rejects a TLS connection that has no client certificate. While access control
// is disabled, the TLS handshake already requires a certificate. This check covers connections that
// were opened earlier, while access control was still enabled.
func (g *Authorizer) requireCertificate(ctx context.Context) error {
	if !g.opts.Encrypted || !lacksCertificate(ctx) {
		return nil
	}
	return fault.New(fault.Unauthenticated, "access control is disabled, so this node requires a client certificate").
		WithRemedy("connect with a user's certificate: --certs DIR")
}

// checkCaller rejects a caller whose credentials have expired. If the node's records are stale, it
// also rejects every caller except root.
func (g *Authorizer) checkCaller(r *accessState, c *rbac.Caller) error {
	if c.ExpiresMS != 0 && g.opts.OracleMS() >= c.ExpiresMS {
		return fault.New(fault.Unauthenticated, "the credentials of user %s have expired",
			c.User).WithRemedy("use a new token")
	}
	if c.User == rbac.Root {
		return nil
	}
	return g.checkStale(r)
}

// checkStale returns an error if the records may have changed without this node's knowledge.
func (g *Authorizer) checkStale(r *accessState) error {
	if r.rootOnly || g.opts.Mono() >= clock.Mono(r.until.Load()) {
		return fault.New(fault.Unavailable,
			"this node cannot confirm that its cached permissions are current, so it serves only the user root").
			WithRemedy("check that a majority of the nodes is running; root can do so with `almanac cluster nodes`")
	}
	return nil
}

// Authorize returns nil if the caller is allowed to make the request. Otherwise it returns the
// reason for the denial. The argument `method` is used only in the audit log.
func (g *Authorizer) Authorize(ctx context.Context, method string, rule Rule, request any) error {
	if g.open.Load() && g.requireCertificate(ctx) == nil {
		return nil
	}
	_, _, err := g.authorize(ctx, method, rule, request)
	return err
}

// authorize implements Authorize, and also returns the caller and the grants that the call needs.
// If access control and the audit log are both disabled, it does not compute the grants, and
// returns a nil list.
func (g *Authorizer) authorize(
	ctx context.Context, method string, rule Rule, request any,
) (c *rbac.Caller, needs []rbac.Grant, err error) {
	c, rejected := g.Caller(ctx)
	if c == nil && rejected == nil && g.opts.Audit == nil {
		return nil, nil, nil
	}
	needs, err = rule(ctx, request)
	switch {
	case errors.Is(err, errPublic):
		return nil, nil, nil
	case rejected != nil:
		g.auditDenial(ctx, method, nil, rejected)
		return nil, nil, rejected
	case c == nil:
		return nil, needs, nil // access control is disabled; the handler reports any error in the request
	case errors.Is(err, errAuthenticated):
		err = c.Admitted()
	case err == nil:
		err = c.May(needs...)
	}
	g.auditDenial(ctx, method, needs, err)
	return c, needs, err
}

// checkGrants returns an error unless the caller has all needed grants.
func (g *Authorizer) checkGrants(ctx context.Context, needs []rbac.Grant) error {
	c, err := g.Caller(ctx)
	if err != nil || c == nil {
		return err
	}
	return c.May(needs...)
}

// Admitted reports whether the caller passes the rule Authenticated. It needs no request, so a
// server can ask before it decodes one.
func (g *Authorizer) Admitted(ctx context.Context) bool {
	c, err := g.Caller(ctx)
	return err == nil && (c == nil || c.Admitted() == nil)
}

// May reports whether the caller has the given permission. Handlers use it to omit items that the
// caller is not allowed to see from a response.
func (g *Authorizer) May(ctx context.Context, need rbac.Grant) bool {
	return g.checkGrants(ctx, []rbac.Grant{need}) == nil
}
