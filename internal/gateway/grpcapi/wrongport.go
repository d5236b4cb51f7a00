package grpcapi

import (
	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// WrongPort returns a handler that rejects clients that call a node's peer port; use it with
// grpc.UnknownServiceHandler. address is the node's client address. Clients of other APIs show only
// the message, so the message includes that address too.
func WrongPort(address string) grpc.StreamHandler {
	f := fault.New(fault.Unimplemented, "this is the peer port of a node; clients use %s", address).
		WithRemedy("connect to the client address, %s", address)
	return func(any, grpc.ServerStream) error { return (*errorEncoder)(nil).status(f) }
}
