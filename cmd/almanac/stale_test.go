package main

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/grpcapi"
)

func TestClusterListsAreStaleWithoutQuorum(t *testing.T) {
	s := newFakeShell(t)
	s.server.NodeList = []*almanacv1.Node{{NodeId: 2, State: "unknown"}}
	s.server.RangeList = []*almanacv1.RangeInfo{{RangeId: 1, State: "unknown", Replicas: []uint64{1, 2, 3}}}
	s.dial = append(s.dial, grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, request, reply any, c *grpc.ClientConn, invoke grpc.UnaryInvoker,
		o ...grpc.CallOption,
	) error {
		if r, ok := request.(interface{ GetLastKnown() bool }); ok && !r.GetLastKnown() {
			return new(grpcapi.Uninitialized).Status(ctx,
				fault.New(fault.Deadline, "range 1 has no leader").WithRemedy("run `almanac cluster ranges`"))
		}
		return invoke(ctx, method, request, reply, c, o...)
	}))
	for command, want := range map[string]string{
		"cluster nodes": `"alive":false`, "cluster ranges": `"replicas":[1,2,3]`, "cluster ranges k": `"replicas":[1,2,3]`,
	} {
		r := s.run(append(strings.Fields(command), "-o", "json")...)
		if r.code != 3 || !strings.Contains(r.out, want) || !strings.Contains(r.out, `"stale":true`) ||
			!strings.Contains(r.err, "may be stale: range 1 has no leader") || strings.Contains(r.err, "cluster ranges") {
			t.Errorf("%s: %+v", command, r)
		}
	}
}

func TestClusterStatusCheckFailsOnProblems(t *testing.T) {
	s := newFakeShell(t)
	s.ok("cluster", "status", "--check")
	s.server.StatusAnswer = &almanacv1.StatusResponse{Problems: []string{"node 2 is unreachable"}}
	text := s.ok("cluster", "status")
	if r := s.run("cluster", "status", "--check"); r.code != 1 || r.out != text || !strings.Contains(r.err, "unhealthy") {
		t.Errorf("%+v", r)
	}
}
