package transport

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Conn returns a connection whose calls go to the default server, and are not retried.
func (p *Pool) Conn() grpc.ClientConnInterface { return sharedConn{p} }

type sharedConn struct{ pool *Pool }

// Invoke implements grpc.ClientConnInterface.
func (s sharedConn) Invoke(ctx context.Context, method string, request, reply any, o ...grpc.CallOption) error {
	to := s.pool.current()
	err := to.Conn.Invoke(ctx, method, request, reply, o...)
	if code := status.Code(err); code == codes.Unavailable || code == codes.DeadlineExceeded {
		s.pool.failOver(to)
	}
	return err
}

// NewStream implements grpc.ClientConnInterface.
func (s sharedConn) NewStream(
	ctx context.Context, d *grpc.StreamDesc, method string, o ...grpc.CallOption,
) (grpc.ClientStream, error) {
	return s.pool.current().Conn.NewStream(ctx, d, method, o...)
}
