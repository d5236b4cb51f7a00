package grpcapi

import (
	"context"
	"slices"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/diagnosis"
	"github.com/almanacdb/almanac/internal/network/auth"
)

// Uninitialized serves the API on a node that does not belong to a cluster yet. It accepts the
// calls that form a cluster, join one, or report the node's status. Every other call gets an error
// that tells the user how to form or join a cluster. It is safe for concurrent use.
type Uninitialized struct {
	// Node describes this node; it may be nil. Set it before you call Register.
	Node Node
	// Authorizer authorizes the calls that this server supports. The default allows all callers. To
	// use a different authorizer, set this field before you call Register.
	Authorizer *auth.Authorizer

	bootstrapper Bootstrapper // nil if the node must not form or join a cluster
	reason       *fault.Error // why the other calls are rejected
}

// NewUninitialized returns a server for a node that has not joined a cluster. `address` is the
// node's client address. Error messages include it in the commands that they suggest to the user.
func NewUninitialized(f Bootstrapper, address string) *Uninitialized {
	reason := fault.New(fault.Uninitialized, "this node belongs to no cluster yet").
		WithRemedy("form a cluster with `almanac init --endpoints %s`, or join one with `almanac cluster join PEER "+
			"--endpoints %s`",
			address, address)
	return &Uninitialized{bootstrapper: f, reason: reason, Authorizer: auth.New(auth.Options{})}
}

// NewUnavailable returns a server for a member of a cluster that cannot start yet. It rejects every
// call with the given reason.
func NewUnavailable(reason *fault.Error) *Uninitialized {
	return &Uninitialized{reason: reason, Authorizer: auth.New(auth.Options{})}
}

// Register adds every service of the API to r.
func (u *Uninitialized) Register(r grpc.ServiceRegistrar) {
	for _, d := range []grpc.ServiceDesc{
		almanacv1.KV_ServiceDesc, almanacv1.Events_ServiceDesc, almanacv1.Keyspaces_ServiceDesc,
		almanacv1.Transactions_ServiceDesc, almanacv1.Groups_ServiceDesc, almanacv1.DeadLetters_ServiceDesc,
		almanacv1.Jobs_ServiceDesc, almanacv1.Records_ServiceDesc, almanacv1.Schedules_ServiceDesc,
		almanacv1.Backups_ServiceDesc, almanacv1.Access_ServiceDesc,
	} {
		rejecting := grpc.ServiceDesc{ServiceName: d.ServiceName, HandlerType: (*any)(nil), Metadata: d.Metadata}
		for _, m := range d.Methods {
			rejecting.Methods = append(rejecting.Methods,
				grpc.MethodDesc{MethodName: m.MethodName, Handler: u.rejectUnary})
		}
		for _, st := range d.Streams {
			rejecting.Streams = append(rejecting.Streams, grpc.StreamDesc{
				StreamName: st.StreamName, ServerStreams: true, ClientStreams: true,
				Handler: func(any, grpc.ServerStream) error { return u.rejection() },
			})
		}
		r.RegisterService(&rejecting, u)
	}
	cluster := almanacv1.Cluster_ServiceDesc
	cluster.Methods = slices.Clone(cluster.Methods)
	for i := range cluster.Methods {
		m := &cluster.Methods[i]
		if u.bootstrapper == nil || !slices.Contains([]string{"Init", "Join", "Status"}, m.MethodName) {
			m.Handler = u.rejectUnary
		}
	}
	cluster.Streams = slices.Clone(cluster.Streams)
	for i := range cluster.Streams {
		cluster.Streams[i].Handler = func(any, grpc.ServerStream) error { return u.rejection() }
	}
	r = &auth.Registrar{ServiceRegistrar: r, Authorizer: u.Authorizer, Methods: Methods, Status: u.Status}
	r.RegisterService(&cluster, &uninitializedCluster{u: u})
}

func (u *Uninitialized) rejectUnary(any, context.Context, func(any) error, grpc.UnaryServerInterceptor) (any, error) {
	return nil, u.rejection()
}

// Reject is the handler for calls to unregistered services; pass it to grpc.UnknownServiceHandler.
// It returns an error whose message includes the advice on what to do. Clients of other APIs, such
// as etcd's, would not show that advice otherwise.
func (u *Uninitialized) Reject(any, grpc.ServerStream) error {
	f := *u.reason
	f.Text += "; " + f.Remedy
	return (*errorEncoder)(nil).status(&f)
}

// Status converts an error to a gRPC status error.
func (u *Uninitialized) Status(_ context.Context, err error) error {
	return (*errorEncoder)(nil).status(err)
}

func (u *Uninitialized) rejection() error { return (*errorEncoder)(nil).status(u.reason) }

// uninitializedCluster is the gRPC service Cluster on a node that has not joined a cluster yet. It
// implements only the methods that work on such a node.
type uninitializedCluster struct {
	u *Uninitialized
	almanacv1.UnimplementedClusterServer
}

// Init implements almanacv1.ClusterServer.
func (c *uninitializedCluster) Init(ctx context.Context, r *almanacv1.InitRequest) (*almanacv1.InitResponse, error) {
	return initCluster(ctx, c.u.bootstrapper, r, nil)
}

// Join implements almanacv1.ClusterServer.
func (c *uninitializedCluster) Join(ctx context.Context, r *almanacv1.JoinRequest) (*almanacv1.JoinResponse, error) {
	return joinCluster(ctx, c.u.bootstrapper, r, nil)
}

// Status implements almanacv1.ClusterServer.
func (c *uninitializedCluster) Status(context.Context, *almanacv1.StatusRequest) (*almanacv1.StatusResponse, error) {
	f := c.u.reason
	return &almanacv1.StatusResponse{
		Node: diagnosis.StatusOf(c.u.Node), Problems: []string{f.Text + "; " + f.Remedy},
	}, nil
}

// Overview implements almanacv1.ClusterServer.
func (c *uninitializedCluster) Overview(
	ctx context.Context, _ *almanacv1.OverviewRequest,
) (*almanacv1.OverviewResponse, error) {
	status, err := c.Status(ctx, nil)
	return &almanacv1.OverviewResponse{Status: status, Problems: []*almanacv1.Problem{{Text: status.Problems[0]}}}, err
}

func initCluster(
	ctx context.Context, f Bootstrapper, r *almanacv1.InitRequest, s *errorEncoder,
) (*almanacv1.InitResponse, error) {
	cluster, node, err := f.Init(ctx, int(r.GetExpect()))
	if err != nil {
		return nil, s.status(err)
	}
	return &almanacv1.InitResponse{ClusterId: cluster.String(), NodeId: uint64(node)}, nil
}

func joinCluster(
	ctx context.Context, f Bootstrapper, r *almanacv1.JoinRequest, s *errorEncoder,
) (*almanacv1.JoinResponse, error) {
	cluster, node, err := f.Join(ctx, r.Peers)
	if err != nil {
		return nil, s.status(err)
	}
	return &almanacv1.JoinResponse{ClusterId: cluster.String(), NodeId: uint64(node)}, nil
}
