package auth

import (
	"cmp"
	"context"
	"errors"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/invariant"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// Rule returns the grants (permissions) that a request needs. An error from a Rule means that the
// request is invalid, not that permission is denied.
type Rule func(ctx context.Context, request any) ([]rbac.Grant, error)

// Needs converts f to a Rule. The Rule must be used only for requests of type R.
func Needs[R any](f func(R) ([]rbac.Grant, error)) Rule {
	return func(_ context.Context, request any) ([]rbac.Grant, error) { return f(request.(R)) }
}

// Always returns a Rule that requires the same grants for every request.
func Always(grants ...rbac.Grant) Rule {
	return func(context.Context, any) ([]rbac.Grant, error) { return grants, nil }
}

// The rules Public and Authenticated cannot be expressed as a list of grants, so they return these
// sentinel errors instead. The Authorizer never passes these errors to a client.
var (
	errPublic        = errors.New("the call needs no credentials")
	errAuthenticated = errors.New("the call needs valid credentials")
)

// Public is the Rule for unary calls that need no credentials. It ignores invalid credentials,
// because a client that is logging in again might still send its expired token.
func Public(context.Context, any) ([]rbac.Grant, error) { return nil, errPublic }

// Authenticated is the Rule for calls that need valid credentials but no particular permission. It
// also accepts callers without credentials if the user "anonymous" has been granted any permission.
// See rbac.Caller.Admitted.
func Authenticated(context.Context, any) ([]rbac.Grant, error) { return nil, errAuthenticated }

// Registrar registers gRPC services so that an Authorizer checks each of their calls.
type Registrar struct {
	grpc.ServiceRegistrar
	Authorizer *Authorizer
	Methods    Methods
	// Status converts an error into a gRPC status error.
	Status func(context.Context, error) error
}

// RegisterService implements grpc.ServiceRegistrar. It panics if a method has no rule or no
// metering, so that a node cannot start with an unprotected method.
func (r *Registrar) RegisterService(d *grpc.ServiceDesc, service any) {
	guarded := *d
	guarded.Methods, guarded.Streams = make([]grpc.MethodDesc, len(d.Methods)), make([]grpc.StreamDesc, len(d.Streams))
	for i, m := range d.Methods {
		guarded.Methods[i] = grpc.MethodDesc{
			MethodName: m.MethodName, Handler: r.unary("/"+d.ServiceName+"/"+m.MethodName, m.Handler),
		}
	}
	for i, s := range d.Streams {
		s.Handler = r.stream("/"+d.ServiceName+"/"+s.StreamName, s.Handler)
		guarded.Streams[i] = s
	}
	r.ServiceRegistrar.RegisterService(&guarded, service)
}

func (r *Registrar) describe(method string) Method {
	m := r.Methods[method]
	if m.Rule == nil || m.Metering == 0 {
		invariant.Violated("method %s has no authorization rule or no metering", method)
	}
	return m
}

func (r *Registrar) unary(method string, handle grpc.MethodHandler) grpc.MethodHandler {
	m := r.describe(method)
	needsRestore := !servedBeforeRestore(method)
	return func(
		service any, ctx context.Context, receive func(any) error, around grpc.UnaryServerInterceptor,
	) (any, error) {
		return handle(service, ctx, receive,
			func(ctx context.Context, request any, info *grpc.UnaryServerInfo, do grpc.UnaryHandler) (any, error) {
				authorized := func(ctx context.Context, request any) (any, error) {
					if needsRestore {
						if err := r.Authorizer.CheckRestored(ctx); err != nil {
							return nil, r.Status(ctx, err)
						}
					}
					caller, needs, err := r.Authorizer.authorize(ctx, method, m.Rule, request)
					if err != nil && method == almanacv1.Cluster_Level_FullMethodName {
						// Applications make this call too, and the restore may create their users.
						err = cmp.Or(r.Authorizer.CheckRestored(ctx), err)
					}
					var meter *Meter
					if m.Metering == Counted && err == nil {
						meter = r.Authorizer.meterOf(caller)
						err = meter.Admit(request)
					}
					if err != nil {
						return nil, r.Status(ctx, err)
					}
					audited := r.Authorizer.BeginAudit(ctx, method, needs)
					response, err := do(ctx, request)
					if m.AuditIf != nil && m.AuditIf(request, response, err) {
						audited = r.Authorizer.BeginAuditAlways(ctx, method)
					}
					audited.End(request, m.Audit, err)
					meter.Charge(response)
					return response, err
				}
				if around == nil {
					return authorized(ctx, request)
				}
				return around(ctx, request, info, authorized)
			})
	}
}

func (r *Registrar) stream(method string, handle grpc.StreamHandler) grpc.StreamHandler {
	m := r.describe(method)
	needsRestore := !servedBeforeRestore(method)
	return func(service any, s grpc.ServerStream) error {
		if needsRestore {
			if err := r.Authorizer.CheckRestored(s.Context()); err != nil {
				return r.Status(s.Context(), err)
			}
		}
		w := r.Authorizer.newWatch(s.Context(), method)
		defer w.close()
		err := handle(service, &stream{ServerStream: s, registrar: r, rule: m.Rule, watch: w, metering: m.Metering})
		if err != nil && w.denied() != nil {
			return r.Status(s.Context(), w.denied())
		}
		return err
	}
}

// stream wraps a gRPC stream to authorize the client. The client's first message determines which
// grants the client needs. Those grants are checked again whenever permissions change.
type stream struct {
	grpc.ServerStream
	registrar *Registrar
	rule      Rule
	watch     *watch
	metering  Metering
	opened    bool // the first message has arrived; accessed only by RecvMsg
}

// Context implements grpc.ServerStream.
func (s *stream) Context() context.Context { return s.watch.ctx }

// RecvMsg implements grpc.ServerStream.
func (s *stream) RecvMsg(m any) error {
	if err := s.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	first := !s.opened
	if first {
		s.opened = true
		s.watch.require(s.rule(s.watch.ctx, m))
	}
	err := s.watch.denied()
	if err == nil && first && s.metering == Counted {
		err = s.registrar.Authorizer.MeterOf(s.watch.ctx).Admit(m)
	}
	if err != nil {
		return s.registrar.Status(s.watch.ctx, err)
	}
	return nil
}

// SendMsg implements grpc.ServerStream.
func (s *stream) SendMsg(m any) error {
	err := s.ServerStream.SendMsg(m)
	if s.metering != Free && !isAckResult(m) {
		// An error does not mean that nothing was sent: the HTTP API ends a limited listing with
		// one.
		meter := s.registrar.Authorizer.MeterOf(s.watch.ctx)
		if meter.Charge(m); err == nil && s.metering != SelfPaced {
			meter.Wait(s.watch.ctx)
		}
	}
	return err
}

// isAckResult reports whether a message confirms acks, which are free.
func isAckResult(m any) bool {
	r, ok := m.(*almanacv1.SubscribeResponse)
	return ok && r.GetAckResults() != nil
}
