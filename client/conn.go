package client

import (
	"context"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Conn returns a gRPC connection for calling the nodes' other APIs, such as etcd's, with the
// client's credentials. Its calls are not retried, and return plain gRPC errors. After a unary call
// has timed out or failed with the code Unavailable, later calls go to another node.
func (c *Client) Conn() grpc.ClientConnInterface { return sharedConn{c} }

type sharedConn struct{ c *Client }

// Invoke implements grpc.ClientConnInterface.
func (s sharedConn) Invoke(ctx context.Context, method string, request, reply any, o ...grpc.CallOption) error {
	to := s.c.current()
	err := to.conn.Invoke(ctx, method, request, reply, o...)
	if code := status.Code(err); code == codes.Unavailable || code == codes.DeadlineExceeded {
		s.c.failOver(to)
	}
	return err
}

// NewStream implements grpc.ClientConnInterface.
func (s sharedConn) NewStream(
	ctx context.Context, d *grpc.StreamDesc, method string, o ...grpc.CallOption,
) (grpc.ClientStream, error) {
	return s.c.current().conn.NewStream(ctx, d, method, o...)
}
