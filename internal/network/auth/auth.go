// Package auth finds out who makes a call, and refuses what he may not do. Each method of an API
// has a rule that says what it needs. The package does not know the methods, nor where the rights
// of users come from.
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
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/disk/audit"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// Options configure a Guard.
type Options struct {
	// Mono returns the monotonic time.
	Mono func() clock.Mono
	// OracleMS returns a time that the oracle has reached, in ms since 1970. The ends of proofs are
	// compared with it.
	OracleMS func() int64
	// Validity is how long rights count from the question on whose answer says that they are the
	// latest ones.
	Validity time.Duration
	// Closed says that access was on when this node last heard of it. Calls wait until the node
	// hears of it again.
	Closed bool
	// Encrypted is set if the node accepts TLS connections. While access control is disabled, such
	// a connection must have a client certificate.
	Encrypted bool
	// Audit hears of refusals, logins and changes. Nil: there is none.
	Audit *audit.Log
}

// Authorizer judges calls. It is safe for concurrent use.
type Authorizer struct {
	opts    Options
	open    atomic.Bool   // everybody may do everything
	known   chan struct{} // closed once rights has records, complete or root's only
	state   atomic.Pointer[accessState]
	watches watchSet
}

// accessState are what this node knows about who may do what.
type accessState struct {
	records *rbac.Snapshot
	until   atomic.Int64 // a clock.Mono: from then on only root's rights count
	callers sync.Map     // *rbac.Caller, by what proves him
	// rootOnly is set if book holds only root's records, which were saved before the node
	// restarted.
	rootOnly bool
}

// New returns a guard that lets everybody do everything until Install, unless o says that it is
// closed.
func New(o Options) *Authorizer {
	g := &Authorizer{opts: o, known: make(chan struct{})}
	g.state.Store(&accessState{records: rbac.NewSnapshot(rbac.Rules{}, nil, nil, nil)})
	if !o.Closed {
		close(g.known)
		g.open.Store(true)
	}
	return g
}

// Known says whether this node has heard of the rights, and which change of them it goes by.
func (g *Authorizer) Known() (change uint64, known bool) {
	if !g.hasRecords() {
		return 0, false
	}
	r := g.state.Load()
	return r.records.Rules.Changes, !r.rootOnly
}

// hasRecords reports whether calls can be checked without waiting for records.
func (g *Authorizer) hasRecords() bool {
	select {
	case <-g.known:
		return true
	default:
		return false
	}
}

// InstallRoot lets root in, by the result of rbac.Book.RootOnly, on a restarted node that cannot
// reach a quorum. It does nothing if the guard already has records. It must not run concurrently
// with Install.
func (g *Authorizer) InstallRoot(b *rbac.Snapshot) {
	if !g.hasRecords() {
		g.state.Store(&accessState{records: b, rootOnly: true})
		close(g.known)
	}
}

// Install goes by other rights from now on. They were the latest ones after the time asked.
func (g *Authorizer) Install(b *rbac.Snapshot, requestedAt clock.Mono) {
	r := &accessState{records: b}
	r.until.Store(int64(requestedAt.Add(g.opts.Validity)))
	g.state.Store(r)
	g.open.Store(!b.Rules.On)
	if !g.hasRecords() {
		close(g.known)
	}
	g.AuthorizeStreams()
}

// Confirm says that the rights of a change were the latest ones after the time asked.
func (g *Authorizer) Confirm(change uint64, requestedAt clock.Mono) {
	if r := g.state.Load(); r.records.Rules.Changes == change && !r.rootOnly {
		r.until.Store(int64(requestedAt.Add(g.opts.Validity)))
	}
}

// Open says whether everybody may do everything: access is off.
func (g *Authorizer) Open() bool { return g.open.Load() }

// Authenticate returns who makes a call, whether access is on or not.
func (g *Authorizer) Authenticate(ctx context.Context) (*rbac.Caller, error) {
	return g.authenticate(g.state.Load(), credentialsOf(ctx))
}

// Keeps says whether the caller could still administer the cluster, for as long as he likes, if
// these were the records.
func (g *Authorizer) Keeps(ctx context.Context, b *rbac.Snapshot) bool {
	v := credentialsOf(ctx)
	if isLogin(v.token) { // it ends, but he can log in again
		c, err := g.verifyLogin(g.state.Load().records, v.token)
		return err == nil && b.Users[c.User] != nil && len(b.Users[c.User].Password) > 0 &&
			b.Permissions(c.User).Allow(rbac.OnCluster(rbac.Admin))
	}
	c, err := g.authenticate(&accessState{records: b}, v)
	return err == nil && c.EndMS == 0 && c.May(rbac.OnCluster(rbac.Admin)) == nil
}

// authResult is what the guard has found out about who makes some calls.
type authResult struct {
	caller *rbac.Caller
	err    error
}

type authResultKey struct{}

// Found returns a context for calls that have arrived together, so that the guard finds out only
// once who makes them.
func (g *Authorizer) Found(ctx context.Context) context.Context {
	c, err := g.Caller(ctx)
	if c == nil && err == nil && !g.opts.Encrypted {
		return ctx
	}
	return context.WithValue(ctx, authResultKey{}, &authResult{c, err})
}

// Caller returns who makes a call; nil while access is off, because then everybody may do
// everything.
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
		return nil, cmp.Or(g.checkStale(r), err) // newer records may know the credentials
	}
	v.cached.Store(&cachedAuth{r, c})
	return c, g.checkCaller(r, c)
}

// await returns the records, and waits for them if the node has just started.
func (g *Authorizer) await(ctx context.Context) (*accessState, error) {
	if !g.hasRecords() { // checked first, because waiting takes a lock that all calls would share
		select {
		case <-g.known:
		case <-ctx.Done():
			return nil, fault.New(fault.Unavailable, "this node has started and not heard yet who may do what").
				WithRemedy("try again in a moment; if it stays so, see that a majority of the nodes runs")
		}
	}
	return g.state.Load(), nil
}

// Records returns the records against which this node checks the credentials of a user. It needs no
// quorum. The caller must not change them.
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

// requireCertificate rejects a TLS connection without a client certificate. While access control is
// disabled, the handshake does that, but the connection may date from when it was enabled.
func (g *Authorizer) requireCertificate(ctx context.Context) error {
	if !g.opts.Encrypted || !lacksCertificate(ctx) {
		return nil
	}
	return fault.New(fault.Unauthenticated, "access control is disabled, so this node requires a client certificate").
		WithRemedy("connect with a user's certificate: --certs DIR")
}

// checkCaller refuses callers whose proof has ended, and all but root if this node has not heard of the
// rights for too long.
func (g *Authorizer) checkCaller(r *accessState, c *rbac.Caller) error {
	if c.EndMS != 0 && g.opts.OracleMS() >= c.EndMS {
		return fault.New(fault.Unauthenticated, "the proof of user %s has ended", c.User).WithRemedy("use a new token")
	}
	if c.User == rbac.Root {
		return nil
	}
	return g.checkStale(r)
}

// checkStale returns an error if the records may have changed without this node's knowledge.
func (g *Authorizer) checkStale(r *accessState) error {
	if r.rootOnly || g.opts.Mono() >= clock.Mono(r.until.Load()) && !plant.On(plant.RightsStale) {
		return fault.New(fault.Unavailable, "this node has not heard for too long who may do what").
			WithRemedy("see that a majority of the nodes runs: almanac cluster status; until then only root can use it")
	}
	return nil
}

// Authorize returns why a call may not be made; nil if it may. method is for the audit.
func (g *Authorizer) Authorize(ctx context.Context, method string, rule Rule, request any) error {
	if g.open.Load() && g.requireCertificate(ctx) == nil {
		return nil
	}
	_, err := g.authorize(ctx, method, rule, request)
	return err
}

// authorize is Judge. It also returns what the call needs, unless nobody wants to know that.
func (g *Authorizer) authorize(ctx context.Context, method string, rule Rule, request any) (needs []rbac.Grant, err error) {
	c, rejected := g.Caller(ctx)
	if c == nil && rejected == nil && g.opts.Audit == nil {
		return nil, nil
	}
	needs, err = rule(ctx, request)
	switch {
	case errors.Is(err, errPublic):
		return nil, nil
	case rejected != nil:
		g.auditDenial(ctx, method, nil, rejected)
		return nil, rejected
	case c == nil:
		return needs, nil // the call itself will say what is wrong with the request
	case errors.Is(err, errAuthenticated):
		err = c.Admitted()
	case err == nil:
		err = c.May(needs...)
	}
	g.auditDenial(ctx, method, needs, err)
	return needs, err
}

// checkGrants says why the caller lacks one of some grants; nil if he has them all.
func (g *Authorizer) checkGrants(ctx context.Context, needs []rbac.Grant) error {
	c, err := g.Caller(ctx)
	if err != nil || c == nil {
		return err
	}
	return c.May(needs...)
}

// May says whether the caller has a grant, for answers that show only what he may see.
func (g *Authorizer) May(ctx context.Context, need rbac.Grant) bool {
	return g.checkGrants(ctx, []rbac.Grant{need}) == nil
}
