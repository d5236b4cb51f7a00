package auth

import (
	"context"
	"net/netip"
	"slices"

	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/audit"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// auditDenial records a denied call in the audit log. It does nothing unless err is an
// authentication or authorization failure.
func (g *Authorizer) auditDenial(ctx context.Context, method string, needs []rbac.Grant, err error) {
	if g.opts.Audit == nil || !isDenial(err) {
		return
	}
	e := g.newAuditEntry(ctx, method, audit.Refused)
	if c, err := g.Authenticate(ctx); err == nil {
		if i := slices.IndexFunc(needs, func(need rbac.Grant) bool { return c.May(need) != nil }); i >= 0 {
			e.Needs = needs[i].String()
		}
	}
	g.opts.Audit.Add(e)
}

// AuditedCall is a permitted call that is in progress. Its End method writes the call to the audit
// log.
type AuditedCall struct {
	log   *audit.Log
	entry audit.Entry
}

// BeginAudit starts the audit entry for a permitted call. It must run before the call, because the
// call could revoke the caller's own credentials. Only calls that need the `manage` or `admin`
// permission are audited. For any other call, BeginAudit returns nil.
func (g *Authorizer) BeginAudit(ctx context.Context, method string, needs []rbac.Grant) *AuditedCall {
	if !Audited(needs) {
		return nil
	}
	return g.BeginAuditAlways(ctx, method)
}

// BeginAuditAlways is like BeginAudit, for a call that is audited whatever permissions it needs.
func (g *Authorizer) BeginAuditAlways(ctx context.Context, method string) *AuditedCall {
	if g.opts.Audit == nil {
		return nil
	}
	return &AuditedCall{g.opts.Audit, g.newAuditEntry(ctx, method, audit.Done)}
}

// Audited reports whether a call that needs the given permissions is always written to the audit
// log. Other calls are logged only if they are denied.
func Audited(needs []rbac.Grant) bool {
	return slices.ContainsFunc(needs, func(n rbac.Grant) bool {
		return n.Action == rbac.Manage || n.Action == rbac.Admin
	})
}

// End writes the call and its result to the audit log. The entry includes only the request fields
// that are listed in `allowed`. End does nothing if c is nil.
func (c *AuditedCall) End(request any, allowed AuditFields, err error) {
	if c == nil {
		return
	}
	if err != nil {
		c.entry.Outcome = audit.Failed
	}
	if m, ok := request.(proto.Message); ok {
		c.entry.Request = allowed.encode(m)
	}
	c.log.Add(c.entry)
}

// LoggedIn records a password login attempt in the audit log. err is the reason why it failed, or
// nil if it succeeded.
func (g *Authorizer) LoggedIn(ctx context.Context, method, user string, err error) {
	if g.opts.Audit == nil {
		return
	}
	e := g.newAuditEntry(ctx, method, audit.Done)
	if isDenial(err) {
		e.Outcome = audit.Refused
	} else if err != nil {
		e.Outcome = audit.Failed
	}
	e.User, e.Proof = user, "password"
	g.opts.Audit.Add(e)
}

// isDenial reports whether err denies the caller access, as opposed to reporting a problem with the
// request.
func isDenial(err error) bool {
	kind := fault.KindOf(err)
	return kind == fault.PermissionDenied || kind == fault.Unauthenticated || kind == fault.RateLimited
}

// newAuditEntry returns an audit entry with the caller's identity and address, the method and the
// outcome.
func (g *Authorizer) newAuditEntry(ctx context.Context, method, outcome string) audit.Entry {
	e := audit.Entry{Method: method, Outcome: outcome}
	if c, err := g.Authenticate(ctx); err == nil {
		e.User, e.Proof = c.User, c.Credential
	} else {
		e.User, e.Proof = rejectedCredentials(credentialsOf(ctx))
	}
	if p, ok := peer.FromContext(ctx); ok {
		if from, err := netip.ParseAddrPort(p.Addr.String()); err == nil {
			e.Address = from.Addr().Unmap().String()
		}
	}
	return e
}

// rejectedCredentials describes credentials that failed authentication, for the audit log. It
// returns the user name and the kind of credential. The name is known only for a client
// certificate, because the TLS handshake has verified it.
func rejectedCredentials(v *credentials) (user, credential string) {
	switch {
	case v.token == "":
		return v.commonName, "certificate"
	case isLogin(v.token):
		return "", "invalid login"
	}
	return "", "unknown token"
}
