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
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// MinLevel is the feature level that the client requires, which is that of release 0.5.0.
const MinLevel = 9

// JobControlLevel is the feature level of a job's own attempts and expiry, and of Jobs.Stats.
const JobControlLevel = 10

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
		e = errBelowLevel("the field "+string(field), needed, level)
	}
	return rpcerr.MarkNotSent(e)
}

// RequireLevel returns an error if the cluster is below the level of a feature that no field of a
// request stands for. Once the client has seen that level, it makes no request.
func (p *Pool) RequireLevel(ctx context.Context, needed uint32, feature string) *rpcerr.Error {
	known := p.Options.level
	if needed <= known.Load() {
		return nil
	}
	request := &almanacv1.LevelRequest{AtLeast: needed}
	response := new(almanacv1.LevelResponse)
	if err := p.Unary(ctx, retry.Unhedged, almanacv1.Cluster_Level_FullMethodName, request, response); err != nil {
		return rpcerr.FromStatus(err)
	}
	known.Store(max(known.Load(), response.Level))
	if response.Level < needed {
		return errBelowLevel(feature, needed, response.Level)
	}
	return nil
}

func errBelowLevel(feature string, needed, level uint32) *rpcerr.Error {
	return &rpcerr.Error{
		Reason:  rpcerr.ReasonUnimplemented,
		Message: fmt.Sprintf("%s needs feature level %d, but the cluster has %d", feature, needed, level),
		Remedy:  "upgrade all nodes, and then run `almanac cluster finalize`",
	}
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
