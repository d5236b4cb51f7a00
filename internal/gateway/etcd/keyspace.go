package etcd

import (
	"context"
	"net/url"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// keyspaceHeader is the gRPC metadata key with which clients select a keyspace by name. Metadata
// must be ASCII, so clients percent-encode non-ASCII names, as in a URL.
const keyspaceHeader = "almanac-keyspace"

// selectedKeyspace returns a server that is bound to the keyspace that the client selected with the
// header keyspaceHeader. A missing or empty header selects the default keyspace.
//
// The returned name is never empty, even after an error. Callers use it in an rbac.Grant, and a
// Grant with an empty keyspace name applies to topics, not keys.
func (s *Server) selectedKeyspace(ctx context.Context) (in *Server, name string, err error) {
	in, name, err = s.lookUpKeyspace(ctx)
	return in, name, keyspaceStatus(ctx, err)
}

// lookUpKeyspace implements selectedKeyspace, but does not convert its errors.
func (s *Server) lookUpKeyspace(ctx context.Context) (_ *Server, name string, err error) {
	names := metadata.ValueFromIncomingContext(ctx, keyspaceHeader)
	if len(names) == 0 || names[0] == "" {
		return s, s.keyspaceName, nil
	}
	ctx, cancel := s.withTimeout(ctx)
	defer cancel()
	name = names[0]
	id, since, err := s.keys.KeyspaceSince(ctx, name)
	if plain, bad := url.PathUnescape(name); fault.KindOf(err) == fault.NotFound && bad == nil && plain != name {
		name = plain
		id, since, err = s.keys.KeyspaceSince(ctx, name)
	}
	if err != nil {
		return nil, name, err
	}
	in := *s
	in.keyspace, in.keyspaceName, in.prefixLen = id, name, len(keys.User(id, nil))
	in.keyspaceSince = since
	return &in, name, nil
}

// keyspaceStatus is like StatusOf, which would report a missing keyspace as etcd's "key not found".
func keyspaceStatus(ctx context.Context, err error) error {
	switch fault.KindOf(err) {
	case 0:
		return nil
	case fault.NotFound:
		return status.Error(codes.NotFound, messageWithRemedy(fault.As(err)))
	}
	return StatusOf(ctx, err)
}
