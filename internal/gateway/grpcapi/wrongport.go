package grpcapi

import (
	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// WrongPort answers clients that call the peer port of a node; use it with
// grpc.UnknownServiceHandler. address is the node's client address. Clients of other APIs show
// only the message, so the message includes the remedy.
func WrongPort(address string) grpc.StreamHandler {
	f := fault.New(fault.Unimplemented, "this is the peer port of a node; clients use %s", address).
		WithRemedy("name %s, the client address", address)
	return func(any, grpc.ServerStream) error { return (*errorEncoder)(nil).status(f) }
}
