package grpcapi

import (
	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// WrongPort returns a handler for clients that connect to a node's peer port by mistake; use it
// with grpc.UnknownServiceHandler. The handler rejects every call and names the node's client
// address. The address appears in the error message as well as in the remedy, because clients of
// other APIs show only the message.
func WrongPort(address string) grpc.StreamHandler {
	f := fault.New(fault.Unimplemented, "this is the peer port of a node; clients use %s", address).
		WithRemedy("connect to the client address, %s", address)
	return func(any, grpc.ServerStream) error { return (*errorEncoder)(nil).status(f) }
}
