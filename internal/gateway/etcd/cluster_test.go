package etcd

import (
	"context"
	"errors"
	"io"
	"reflect"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

func TestMemberList(t *testing.T) {
	r := newRig(t)
	resp, err := r.cli.MemberList(r.ctx())
	if err != nil || len(resp.Members) != 3 || !r.node.linearizable {
		t.Fatalf("%v %v", resp, err)
	}
	m := resp.Members[1]
	if m.ID != 3 || m.Name != "node-3" || m.ClientURLs[0] != "http://10.0.0.3:7001" ||
		m.PeerURLs[0] != "http://10.0.0.3:7002" {
		t.Errorf("%v", m)
	}
	if m := resp.Members[2]; len(m.ClientURLs)+len(m.PeerURLs) != 0 {
		t.Errorf("%v", m)
	}
	if _, err := r.cli.MemberList(r.ctx(), clientv3.WithSerializable()); err != nil || r.node.linearizable {
		t.Errorf("serializable: %v", err)
	}
}

func TestStatus(t *testing.T) {
	r := newRig(t)
	resp, err := r.cli.Status(r.ctx(), "passthrough:///almanac")
	if err != nil {
		t.Fatal(err)
	}
	if resp.Version != APIVersion || resp.StorageVersion != "0.1.0" || resp.Leader != 3 || resp.Header.MemberId != 3 ||
		resp.RaftIndex != 99 || resp.RaftTerm != 12 || resp.RaftAppliedIndex != 98 || resp.Header.Revision != 77 ||
		resp.DbSize != 4096 || resp.DbSizeInUse != 1024 || resp.DbSizeQuota != 1<<30 || len(resp.Errors) != 0 {
		t.Errorf("%v", resp)
	}
	r.node.status.Leader, r.node.status.DiskFull = 0, true
	if resp, err = r.cli.Status(r.ctx(), "passthrough:///almanac"); err != nil || len(resp.Errors) != 2 ||
		resp.Errors[0] != "etcdserver: no leader" || !strings.Contains(resp.Errors[1], "NOSPACE") {
		t.Errorf("%v %v", resp, err)
	}
	r.node.err = fault.New(fault.Stopped, "the node is shutting down")
	if _, err = pb.NewMaintenanceClient(r.conn).
		Status(r.ctx(), &pb.StatusRequest{}); status.Code(err) != codes.Unavailable {
		t.Error(err)
	}
}

// This is what `etcdctl endpoint health` does.
func TestHealth(t *testing.T) {
	r := newRig(t)
	if resp := r.get("health"); resp.Count != 0 || r.keys.local {
		t.Errorf("%v", resp)
	}
	resp, err := r.cli.AlarmList(r.ctx())
	if err != nil || len(resp.Alarms) != 0 {
		t.Errorf("%v %v", resp, err)
	}
	r.node.status.DiskFull = true
	if resp, err = r.cli.AlarmList(r.ctx()); err != nil || len(resp.Alarms) != 1 ||
		resp.Alarms[0].Alarm != pb.AlarmType_NOSPACE {
		t.Errorf("%v %v", resp, err)
	}
	r.node.status.DiskFull, r.node.status.AlsoFull = false, []base.NodeID{1, 4} // any node tells the alarms of all
	if resp, err = r.cli.AlarmList(r.ctx()); err != nil || len(resp.Alarms) != 2 || resp.Alarms[1].MemberID != 4 {
		t.Errorf("%v %v", resp, err)
	}
}

// A program that logs in to etcd works unchanged against a cluster that has no users.
func TestClientWithAUserName(t *testing.T) {
	r := newRig(t)
	c, err := clientv3.New(clientv3.Config{
		Endpoints: []string{"passthrough:///almanac"}, DialOptions: r.dial, Context: r.ctx(), Username: "root",
		Password: "secret",
	})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := c.Put(r.ctx(), "a", "1"); err != nil {
		t.Error(err)
	}
	if is, err := c.AuthStatus(r.ctx()); err != nil || is.Enabled {
		t.Errorf("%v %v", is, err)
	}
}

// built are the methods that work. All others must say what they would do.
var built = map[string]bool{
	"/etcdserverpb.KV/Range": true, "/etcdserverpb.KV/Put": true, "/etcdserverpb.KV/DeleteRange": true,
	"/etcdserverpb.KV/Txn": true, "/etcdserverpb.KV/Compact": true,
	"/etcdserverpb.Cluster/MemberList": true, "/etcdserverpb.Maintenance/Status": true,
	"/etcdserverpb.Maintenance/Defragment": true,
}

func TestUnimplementedMethodsExplainThemselves(t *testing.T) {
	r := newRig(t)
	unbuilt := 0
	for _, desc := range []grpc.ServiceDesc{pb.KV_ServiceDesc, pb.Cluster_ServiceDesc, pb.Maintenance_ServiceDesc} {
		var names []string
		for _, m := range desc.Methods {
			names = append(names, m.MethodName)
		}
		for _, m := range desc.Streams {
			names = append(names, m.StreamName)
		}
		for _, name := range names {
			full := "/" + desc.ServiceName + "/" + name
			if built[full] {
				continue
			}
			unbuilt++
			err := call(r.ctx(), r.conn, full)
			text := status.Convert(err).Message()
			if status.Code(err) != codes.Unimplemented || !strings.HasPrefix(text, name) ||
				!strings.Contains(text, "is not implemented; ") || !strings.Contains(text, "(") {
				t.Errorf("%s: %v", full, err)
			}
		}
	}
	if unbuilt < 9 {
		t.Errorf("only %d methods tried", unbuilt)
	}
}

// call sends one message to a method, unary or not, and returns the error. An alarm request
// with action 1 (ACTIVATE) has the same bytes for every message type.
func call(ctx context.Context, conn *grpc.ClientConn, method string) error {
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, method)
	if err != nil {
		return err
	}
	err = stream.SendMsg(&pb.AlarmRequest{Action: pb.AlarmRequest_ACTIVATE})
	if err != nil && !errors.Is(err, io.EOF) { // with EOF the server has answered before, and RecvMsg says what
		return err
	}
	_ = stream.CloseSend()
	return stream.RecvMsg(reflect.New(reflect.TypeFor[pb.AlarmResponse]()).Interface())
}
