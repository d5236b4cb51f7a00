package transport

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// MinLevel is the feature level that the client requires, which is that of release 0.5.0.
const MinLevel = 9

// levelTimeout limits the call that asks for the cluster's feature level.
const levelTimeout = 5 * time.Second

// minLevelOf returns the level that a method needs whatever its request is. An operator must be
// able to inspect, form and finalize a cluster at any level, which also takes a login.
func minLevelOf(method string) uint32 {
	if method == almanacv1.KV_Stream_FullMethodName {
		return 0 // Each call on that stream is checked. It also reports the time for request IDs.
	}
	name, isAlmanac := strings.CutPrefix(method, "/almanac.v1.")
	service, _, _ := strings.Cut(name, "/")
	if !isAlmanac || service == "Cluster" || service == "Access" || service == "Dev" {
		return 0
	}
	return MinLevel
}

// checkLevel returns an error if the cluster is below minLevel, or if the request sets a field that
// one of its nodes might ignore.
//
// It is not enough that this server knows the field, because the server could be rolled back before
// the request arrives. The cluster's feature level, in contrast, never falls.
func (s *Server) checkLevel(ctx context.Context, minLevel uint32, request any) *rpcerr.Error {
	needed := minLevel
	var field protoreflect.FullName
	if m, ok := request.(proto.Message); ok && !needsOnlyMinLevel(m) {
		needed, field = almanacv1.RequiredLevel(m)
		needed = max(needed, minLevel)
	}
	if needed <= s.level.Load() {
		return nil
	}
	level, e := s.awaitLevel(ctx, needed)
	switch {
	case e != nil:
	case level >= needed:
		return nil
	case level < MinLevel:
		e = &rpcerr.Error{
			Reason:  rpcerr.ReasonUnimplemented,
			Message: fmt.Sprintf("the cluster has feature level %d, but this client needs level %d", level, MinLevel),
			Remedy:  "upgrade all nodes to 0.5.0, and then run `almanac cluster finalize`",
		}
	default:
		e = &rpcerr.Error{
			Reason:  rpcerr.ReasonUnimplemented,
			Message: fmt.Sprintf("the field %s needs feature level %d, but the cluster has %d", field, needed, level),
			Remedy:  "upgrade all nodes, and then run `almanac cluster finalize`",
		}
	}
	return rpcerr.MarkNotSent(e)
}

// awaitLevel asks the server for the cluster's feature level. Concurrent calls share one request,
// which therefore does not end with ctx.
func (s *Server) awaitLevel(ctx context.Context, needed uint32) (uint32, *rpcerr.Error) {
	shared := s.levelRequests.DoChan(fmt.Sprint(needed), func() (any, error) {
		return s.requestLevel(context.WithoutCancel(ctx), needed)
	})
	level, e := awaitShared(ctx, shared)
	if e != nil {
		return 0, e
	}
	return level.(uint32), nil
}

func (s *Server) requestLevel(ctx context.Context, needed uint32) (uint32, error) {
	ctx, cancel := context.WithTimeout(ctx, levelTimeout)
	defer cancel()
	// A node that has only just started waits until it has learnt of that level.
	request := &almanacv1.LevelRequest{AtLeast: needed}
	response := new(almanacv1.LevelResponse)
	e := s.Unary(ctx, almanacv1.Cluster_Level_FullMethodName, request, response)
	if e != nil && e.Reason == rpcerr.ReasonDeadline { // The callers may have time for another node.
		return 0, s.errNoResponse()
	}
	if e != nil {
		return 0, e
	}
	// A late response can lower this value, which only costs another request.
	s.level.Store(max(s.level.Load(), response.Level))
	return response.Level, nil
}

// needsOnlyMinLevel recognizes the most frequent requests without reflection, which is slow.
func needsOnlyMinLevel(request proto.Message) bool {
	switch request.(type) {
	case *almanacv1.StreamCall, *almanacv1.PublishRequest:
		return true
	}
	return false
}

// levelStream checks the level of each message that it sends, and ends at the first that fails.
type levelStream struct {
	grpc.ClientStream
	ctx    context.Context
	server *Server
	failed atomic.Pointer[rpcerr.Error]
}

// SendMsg implements grpc.ClientStream.
func (s *levelStream) SendMsg(m any) error {
	if e := s.server.checkLevel(s.ctx, 0, m); e != nil {
		s.failed.Store(e)
		_ = s.CloseSend() // the server then ends the stream, which wakes the receiver
		return e
	}
	return s.ClientStream.SendMsg(m)
}

// RecvMsg implements grpc.ClientStream.
func (s *levelStream) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if e := s.failed.Load(); err != nil && e != nil {
		return e
	}
	return err
}
