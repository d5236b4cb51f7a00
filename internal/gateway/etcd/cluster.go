package etcd

import (
	"context"
	"strconv"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/almanacdb/almanac/internal/core/base"
)

// clusterServer implements etcd's Cluster service. Each Almanac node appears as an etcd member.
type clusterServer struct {
	*Server
	pb.UnimplementedClusterServer
}

// MemberList implements pb.ClusterServer.
func (s *clusterServer) MemberList(ctx context.Context, r *pb.MemberListRequest) (*pb.MemberListResponse, error) {
	bounded, cancel := s.withTimeout(ctx)
	defer cancel()
	nodes, err := s.node.Members(bounded, r.Linearizable)
	if err != nil {
		return nil, StatusOf(ctx, err)
	}
	resp := &pb.MemberListResponse{Header: s.header(0), Members: make([]*pb.Member, len(nodes))}
	for i := range nodes {
		resp.Members[i] = member(&nodes[i], scheme(ctx))
	}
	return resp, nil
}

// scheme returns the URL scheme with which the caller can reach the nodes. etcd clients use the
// scheme to decide whether to use TLS.
func scheme(ctx context.Context) string {
	if p, ok := grpcpeer.FromContext(ctx); ok {
		if c, ok := p.Addr.(interface{ Encrypted() bool }); ok && c.Encrypted() {
			return "https://"
		}
	}
	return "http://"
}

func member(n *base.NodeDescriptor, scheme string) *pb.Member {
	m := &pb.Member{ID: uint64(n.Node), Name: "node-" + strconv.FormatUint(uint64(n.Node), 10)}
	if n.Peer != "" {
		m.PeerURLs = []string{scheme + n.Peer}
	}
	if n.Address != "" {
		m.ClientURLs = []string{scheme + n.Address}
	}
	return m
}

// maintenanceServer implements etcd's Maintenance service.
type maintenanceServer struct {
	*Server
	pb.UnimplementedMaintenanceServer
}

// Status implements pb.MaintenanceServer. In the response, Version is the version of etcd's API,
// and StorageVersion is the version of Almanac.
func (s *maintenanceServer) Status(ctx context.Context, _ *pb.StatusRequest) (*pb.StatusResponse, error) {
	st, err := s.status(ctx)
	if err != nil {
		return nil, err
	}
	resp := &pb.StatusResponse{
		Header:           s.header(st.Revision),
		Version:          APIVersion,
		StorageVersion:   st.Version,
		DbSize:           st.Bytes,
		DbSizeInUse:      st.Live,
		DbSizeQuota:      st.Quota,
		Leader:           uint64(st.Leader),
		RaftIndex:        st.Commit.Index,
		RaftTerm:         st.Commit.Term,
		RaftAppliedIndex: st.Applied,
		DowngradeInfo:    &pb.DowngradeInfo{},
	}
	if st.Leader == 0 {
		resp.Errors = append(resp.Errors, rpctypes.ErrorDesc(rpctypes.ErrGRPCNoLeader))
	}
	for _, a := range s.alarms(&st) {
		resp.Errors = append(resp.Errors, a.String())
	}
	return resp, nil
}

// Alarm implements pb.MaintenanceServer. Clients can list alarms but cannot raise or clear them,
// because alarms are derived from the current state of the nodes.
func (s *maintenanceServer) Alarm(ctx context.Context, r *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	if r.Action != pb.AlarmRequest_GET {
		other := unimplementedMethod{
			"raises and disarms alarms", "an alarm clears automatically when its cause is resolved",
		}
		return nil, other.statusError("Alarm with an action other than GET")
	}
	st, err := s.status(ctx)
	if err != nil {
		return nil, err
	}
	return &pb.AlarmResponse{Header: s.header(st.Revision), Alarms: s.alarms(&st)}, nil
}

func (s *maintenanceServer) status(ctx context.Context) (Status, error) {
	bounded, cancel := s.withTimeout(ctx)
	defer cancel()
	st, err := s.node.Status(bounded)
	if err != nil {
		return Status{}, StatusOf(ctx, err)
	}
	return st, nil
}

// alarms returns the alarms of all nodes in the cluster, as an etcd member does.
func (s *maintenanceServer) alarms(st *Status) (list []*pb.AlarmMember) {
	full := st.AlsoFull
	if st.DiskFull {
		full = append([]base.NodeID{s.node.NodeID()}, full...)
	}
	for _, n := range full {
		list = append(list, &pb.AlarmMember{MemberID: uint64(n), Alarm: pb.AlarmType_NOSPACE})
	}
	return list
}

// Defragment implements pb.MaintenanceServer. There is nothing to do, because the storage engine
// releases unused disk space by itself.
func (s *maintenanceServer) Defragment(context.Context, *pb.DefragmentRequest) (*pb.DefragmentResponse, error) {
	return &pb.DefragmentResponse{Header: s.header(0)}, nil
}

// healthTimeout is how long a read may take before the node counts as unhealthy.
const healthTimeout = 3 * time.Second

// Health returns an error unless a read of the default keyspace succeeds.
func (s *Server) Health(ctx context.Context, serializable bool) error {
	ctx, cancel := context.WithTimeout(ctx, healthTimeout)
	defer cancel()
	_, _, err := s.keys.Range(ctx, s.probeRead(), 0, serializable)
	return err
}
