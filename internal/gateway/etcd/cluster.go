package etcd

import (
	"context"
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	grpcpeer "google.golang.org/grpc/peer"

	"github.com/almanacdb/almanac/internal/core/base"
)

// clusterServer is etcd's Cluster service. Its members are the nodes.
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

// scheme returns the beginning of the URLs by which the caller reaches nodes. etcd's clients decide
// by the scheme whether they use TLS.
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

// maintenanceServer is etcd's Maintenance service.
type maintenanceServer struct {
	*Server
	pb.UnimplementedMaintenanceServer
}

// Status implements pb.MaintenanceServer. Version is the version of etcd's API, and the storage
// version is Almanac's version.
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

// Alarm implements pb.MaintenanceServer. Alarms follow from the state of the nodes, so clients
// can list them, but cannot raise or clear them.
func (s *maintenanceServer) Alarm(ctx context.Context, r *pb.AlarmRequest) (*pb.AlarmResponse, error) {
	if r.Action != pb.AlarmRequest_GET {
		other := unimplementedMethod{"raises and disarms alarms", "an alarm ends by itself when its cause does"}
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

// alarms returns the alarms of all nodes. In etcd, too, each member knows those of all.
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
