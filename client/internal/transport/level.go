package transport

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// levelTimeout limits the call that asks for the cluster's feature level.
const levelTimeout = 5 * time.Second

// checkLevel returns an error if a request sets a field that a node of the cluster might ignore.
//
// It is not enough that this server knows the field, because the server could be rolled back before
// the request arrives. The cluster's feature level, in contrast, never falls.
func (s *Server) checkLevel(ctx context.Context, request any) *rpcerr.Error {
	m, ok := request.(proto.Message)
	if !ok || needsNoLevel(m) {
		return nil
	}
	needed, field := almanacv1.RequiredLevel(m)
	reached, e := s.hasLevel(ctx, needed)
	if reached {
		return nil
	}
	if e == nil {
		e = &rpcerr.Error{
			Reason:  rpcerr.ReasonUnimplemented,
			Message: fmt.Sprintf("the field %s needs feature level %d, which the cluster lacks", field, needed),
			Remedy:  rpcerr.RemedyFinalize,
		}
	}
	return rpcerr.MarkNotSent(e)
}

// hasLevel asks the server for the cluster's feature level, unless that is known to suffice.
func (s *Server) hasLevel(ctx context.Context, needed uint32) (bool, *rpcerr.Error) {
	if needed <= s.level.Load() {
		return true, nil
	}
	ctx, cancel := context.WithTimeout(ctx, levelTimeout)
	defer cancel()
	response := new(almanacv1.LevelResponse)
	e := s.Unary(ctx, almanacv1.Cluster_Level_FullMethodName, &almanacv1.LevelRequest{AtLeast: needed}, response)
	if e != nil && e.Reason != rpcerr.ReasonUnimplemented { // releases up to level 4 lack the call
		return false, e
	}
	if response.Level < needed {
		return false, nil
	}
	s.level.Store(response.Level)
	return true, nil
}

// HasLevel reports whether the cluster has reached a feature level. It retries until ctx ends.
func (p *Pool) HasLevel(ctx context.Context, needed uint32) (reached bool, err error) {
	err = p.Persist(ctx, 0, func(ctx context.Context, s *Server) (e *rpcerr.Error) {
		reached, e = s.hasLevel(ctx, needed)
		return e
	})
	return reached, err
}

// CheckLevel returns the error with which the client would refuse to send a message, because the
// cluster lacks the feature level of one of its fields. It retries until ctx ends.
func (p *Pool) CheckLevel(ctx context.Context, m proto.Message) error {
	return p.Persist(ctx, 0, func(ctx context.Context, s *Server) *rpcerr.Error { return s.checkLevel(ctx, m) })
}

// needsNoLevel recognizes the most frequent requests without reflection, which is slow.
func needsNoLevel(request proto.Message) bool {
	switch r := request.(type) {
	case *almanacv1.StreamCall:
		return r.GetTxn() == nil && r.GetCommit() == nil && needsNoLevel(r.GetPublish())
	case *almanacv1.PublishRequest:
		return !slices.ContainsFunc(r.GetEvents(), mayNeedLevel)
	}
	return false
}

func mayNeedLevel(e *almanacv1.NewEvent) bool {
	return e.GetOnlyIf() != nil || e.GetUniqueWhileUnfinished()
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
	if e := s.server.checkLevel(s.ctx, m); e != nil {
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
