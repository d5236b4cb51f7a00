package etcd

import (
	"context"
	"fmt"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// unimplemented lists the methods of the etcd API that are not implemented yet.
var unimplemented = map[string]unimplementedMethod{
	"RangeStream":   {"reads a range in chunks", "use Range with a limit"},
	"MemberAdd":     {"adds a node to the cluster", "start the new node with --join instead"},
	"MemberRemove":  {purpose: "removes a node from the cluster"},
	"MemberUpdate":  {purpose: "changes the peer addresses of a node"},
	"MemberPromote": {purpose: "promotes a learner to a voter"},
	"Hash":          {purpose: "hashes a whole state store"},
	"HashKV":        {purpose: "hashes the keys at a revision"},
	"Snapshot":      {"streams a copy of the state store", "use `almanac backup` instead"},
	"MoveLeader":    {purpose: "transfers leadership to another node"},
	"Downgrade":     {purpose: "prepares the cluster for an older version"},
}

// unimplementedMethod holds the parts of the error message for an unimplemented method: what the
// method is for, and optional advice on what to use instead.
type unimplementedMethod struct{ purpose, advice string }

// statusError returns the gRPC error for a call to the unimplemented method.
func (m unimplementedMethod) statusError(name string) error {
	text := fmt.Sprintf("%s (%s) is not implemented yet", name, m.purpose)
	if m.advice != "" {
		text += "; " + m.advice
	}
	return status.Error(codes.Unimplemented, text)
}

// register adds a gRPC service to r. By default, a method that Almanac does not implement fails
// with a generic error from etcd's generated stub. register substitutes a more helpful error for
// each method in the map `unimplemented`.
func register(r grpc.ServiceRegistrar, d grpc.ServiceDesc, server any) {
	d.Methods, d.Streams = slices.Clone(d.Methods), slices.Clone(d.Streams)
	for i, m := range d.Methods {
		if u, ok := unimplemented[m.MethodName]; ok {
			d.Methods[i].Handler = func(
				server any, ctx context.Context, receive func(any) error, around grpc.UnaryServerInterceptor,
			) (any, error) {
				_, err := m.Handler(server, ctx, receive, around)
				if status.Code(err) == codes.Unimplemented {
					err = u.statusError(m.MethodName)
				}
				return nil, err
			}
		}
	}
	for i, m := range d.Streams {
		if u, ok := unimplemented[m.StreamName]; ok {
			d.Streams[i].Handler = func(any, grpc.ServerStream) error { return u.statusError(m.StreamName) }
		}
	}
	r.RegisterService(&d, server)
}
