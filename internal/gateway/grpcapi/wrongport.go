package grpcapi

import (
	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// WrongPort returns a handler for clients that connect to a node's peer port by mistake. Install it
// with grpc.UnknownServiceHandler. The handler rejects every call with an error that gives the
// correct address. The address is in both the error's message and its suggested remedy, because
// non-Almanac clients show only the message.
func WrongPort(address string) grpc.StreamHandler {
	f := fault.New(fault.Unimplemented, "this is the peer port of a node; clients use %s", address).
		WithRemedy("connect to the client address, %s", address)
	return func(any, grpc.ServerStream) error { return (*errorEncoder)(nil).status(f) }
}
