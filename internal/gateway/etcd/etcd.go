// Package etcd serves etcd's v3 API for keys, watches, leases, locks, elections, users and roles.
// It validates requests as etcd does, and translates messages, keys, revisions and errors. An etcd
// revision is an Almanac timestamp. The package relies on the router and the lower layers to locate
// keys, replicate writes and obtain timestamps.
package etcd

import (
	"context"
	"encoding/binary"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
)

// These are the request limits. Where etcd has a corresponding limit, the default is the same as
// etcd's.
const (
	MaxRequestBytes = 3 << 19 // default size limit of a write request: 1.5 MiB
	MaxKeyBytes     = 4 << 10 // default size limit of a written key: 4 KiB
	MaxTxnOps       = 128     // maximum number of operations that one transaction can execute

	// MaxReceiveBytes is the largest message that the gRPC server must accept. It is larger than
	// MaxRequestBytes, so that a slightly oversized request gets etcd's error instead of gRPC's.
	MaxReceiveBytes = MaxRequestBytes + 512<<10
)

// APIVersion is the version of etcd's API that this package implements. Clients use it to
// decide which calls they may make.
const APIVersion = "3.6.0"

// Options are the settings of a Server.
type Options struct {
	Keyspace base.KeyspaceID // 0 means the default keyspace
	// MaxKey is the maximum size of a written key, in bytes; 0 means MaxKeyBytes. MaxRequest is the
	// maximum size of a write request, in bytes; 0 means MaxRequestBytes.
	MaxKey, MaxRequest int
	// Timeout limits the duration of each request. 0 means 7 s, as in etcd. A negative value
	// disables this timeout. The caller's deadline and any timeouts within the Keys and Node
	// implementations still apply.
	Timeout time.Duration
	// Authorizer authenticates and authorizes calls. If it is nil, every call is allowed.
	Authorizer *auth.Authorizer
	// Access stores the users and roles.
	Access Access
	// Watches and Leases serve the services of the same names.
	Watches Watches
	Leases  Leases
	// MemoryLimiter accounts for the responses to the observers of elections. nil means no limit.
	MemoryLimiter *admission.MemoryLimiter
	// Counts spares the pages of a list that go to several nodes a count on each. It may be nil.
	Counts Counts
}

// Server serves the etcd API. It is safe for concurrent use.
type Server struct {
	keys          Keys
	node          Node
	watches       Watches
	leases        Leases
	keyspace      base.KeyspaceID
	keyspaceName  string
	keyspaceSince base.Timestamp // when the keyspace got its name
	prefixLen     int            // length of the keyspace prefix at the start of each logical key
	timeout       time.Duration
	authorizer    *auth.Authorizer
	access        Access
	memoryLimiter *admission.MemoryLimiter
	remainders    *remainders
	counts        Counts
	stopping      context.Context
	stop          context.CancelFunc

	maxKey, maxRequest int // size limits in bytes
}

// New returns an etcd API server. It reads and writes keys through k, and gets information about
// the node from n.
func New(k Keys, n Node, o Options) *Server {
	if o.Keyspace == 0 {
		o.Keyspace = base.DefaultKeyspace
	}
	if o.Timeout == 0 {
		o.Timeout = 7 * time.Second
	}
	if o.MaxKey == 0 {
		o.MaxKey = MaxKeyBytes
	}
	if o.MaxRequest == 0 {
		o.MaxRequest = MaxRequestBytes
	}
	if o.Authorizer == nil {
		o.Authorizer = auth.New(auth.Options{})
	}
	stopping, stop := context.WithCancel(context.Background())
	return &Server{
		watches: o.Watches, leases: o.Leases, stopping: stopping, stop: stop, remainders: &remainders{},
		authorizer: o.Authorizer, access: o.Access, maxKey: o.MaxKey, maxRequest: o.MaxRequest,
		keys: k, node: n, keyspace: o.Keyspace, keyspaceName: "default", timeout: o.Timeout,
		prefixLen: len(keys.User(o.Keyspace, nil)), memoryLimiter: o.MemoryLimiter, counts: o.Counts,
	}
}

// Register adds every service of the etcd API to r.
func (s *Server) Register(r grpc.ServiceRegistrar) {
	r = &auth.Registrar{ServiceRegistrar: r, Authorizer: s.authorizer, Methods: s.Methods(), Status: StatusOf}
	register(r, pb.KV_ServiceDesc, &kvServer{Server: s})
	register(r, pb.Cluster_ServiceDesc, &clusterServer{Server: s})
	register(r, pb.Maintenance_ServiceDesc, &maintenanceServer{Server: s})
	register(r, pb.Watch_ServiceDesc, &watchServer{Server: s})
	register(r, pb.Lease_ServiceDesc, &leaseServer{Server: s})
	register(r, lockpb.Lock_ServiceDesc, &lockServer{Server: s})
	register(r, electionpb.Election_ServiceDesc, &electionServer{Server: s})
	register(r, pb.Auth_ServiceDesc, &authServer{Server: s})
}

// header returns an etcd response header with the given revision. Pass 0 if the response has no
// revision.
func (s *Server) header(revision base.Timestamp) *pb.ResponseHeader {
	id := s.node.ClusterID()
	return &pb.ResponseHeader{
		ClusterId: binary.BigEndian.Uint64(id[:]),
		MemberId:  uint64(s.node.NodeID()),
		Revision:  int64(revision),
		RaftTerm:  s.node.Term(),
	}
}

// readHeader returns a header from whose revision a client can watch. A serializable read has the
// revision of its range's last write. That can be 0, which would start a watch at the current time,
// or can precede the keyspace's name, before which no client has written a key.
func (s *Server) readHeader(revision base.Timestamp) *pb.ResponseHeader {
	return s.header(max(revision, s.keyspaceSince, base.TimestampStep))
}

// withTimeout applies the server's request timeout to ctx.
func (s *Server) withTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if s.timeout < 0 {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, s.timeout)
}
