package etcd

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// unimplemented lists the methods of the etcd API that Almanac does not implement. All but
// RangeStream operate etcd itself.
var unimplemented = map[string]unimplementedMethod{
	"RangeStream":   {"reads a range in chunks", "use Range with a limit"},
	"MemberAdd":     {"adds a node to the cluster", "start the new node with --join instead"},
	"MemberRemove":  {"removes a node from the cluster", "use `almanac cluster leave` instead"},
	"MemberUpdate":  {"changes the peer addresses of a node", "restart the node with a new --advertise-peer instead"},
	"MemberPromote": {"promotes a learner to a voter", "the cluster promotes new replicas by itself"},
	"Hash":          {"hashes a whole state store", "use `almanac cluster verify` instead"},
	"HashKV":        {"hashes the keys at a revision", "use `almanac cluster verify` instead"},
	"Snapshot":      {"streams a copy of the state store", "use `almanac backup` instead"},
	"MoveLeader":    {"transfers leadership to another node", "use `almanac cluster transfer-leader` instead"},
	"Downgrade":     {"prepares the cluster for an older version", "you can roll back until an upgrade is finalized"},
}

// unimplementedMethod holds the parts of the error message for an unimplemented method: what the
// method is for, and advice on what to use instead.
type unimplementedMethod struct{ purpose, advice string }

// statusError returns the gRPC error for a call to the unimplemented method.
func (m unimplementedMethod) statusError(name string) error {
	return status.Errorf(codes.Unimplemented, "%s (%s) is not implemented; %s", name, m.purpose, m.advice)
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
