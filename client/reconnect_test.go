package client

import (
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// balancedKV acts like a load balancer that has bound the first connection to an isolated node.
type balancedKV struct {
	almanacv1.UnimplementedKVServer
	first atomic.Value
}

func (f *balancedKV) Stream(stream almanacv1.KV_StreamServer) error {
	from, _ := peer.FromContext(stream.Context())
	f.first.CompareAndSwap(nil, from.Addr.String())
	for {
		m, err := stream.Recv()
		if err != nil {
			return nil
		}
		reply := &almanacv1.StreamReply{Id: m.Calls[0].Id, Response: &almanacv1.StreamReply_Get{}}
		if f.first.Load() == from.Addr.String() {
			reply.Response = &almanacv1.StreamReply_Error{Error: &almanacv1.Error{
				Code: int32(codes.Unavailable), Detail: &almanacv1.ErrorDetail{Reason: string(ReasonUnavailable)},
			}}
		}
		_ = stream.Send(&almanacv1.StreamResponse{Replies: []*almanacv1.StreamReply{reply}})
	}
}

func TestCallsLeaveAnIsolatedNodeBehindABalancer(t *testing.T) {
	t.Parallel()
	c := openService(t, func(s *grpc.Server) { almanacv1.RegisterKVServer(s, new(balancedKV)) })
	if _, err := c.KV.Get(within(t, 30*time.Second), []byte("k")); err != nil {
		t.Error(err)
	}
}
