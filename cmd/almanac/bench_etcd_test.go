package main

import (
	"bytes"
	"context"
	"encoding/json"
	"net"
	"strings"
	"sync/atomic"
	"testing"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/harness/workload"
)

// etcdServer serves and counts the requests that bench sends to etcd.
type etcdServer struct {
	etcdserverpb.UnimplementedKVServer
	etcdserverpb.UnimplementedMaintenanceServer
	puts, gets, txns atomic.Int64
}

func (s *etcdServer) Put(context.Context, *etcdserverpb.PutRequest) (*etcdserverpb.PutResponse, error) {
	s.puts.Add(1)
	return &etcdserverpb.PutResponse{Header: &etcdserverpb.ResponseHeader{}}, nil
}

func (s *etcdServer) Range(_ context.Context, r *etcdserverpb.RangeRequest) (*etcdserverpb.RangeResponse, error) {
	if len(r.RangeEnd) > 0 {
		return s.page(r), nil
	}
	s.gets.Add(1)
	return &etcdserverpb.RangeResponse{Header: &etcdserverpb.ResponseHeader{}}, nil
}

// page returns the next keys of a scan, 40 at a time. Only the request for the first page may omit
// the revision.
func (s *etcdServer) page(r *etcdserverpb.RangeRequest) *etcdserverpb.RangeResponse {
	page := &etcdserverpb.RangeResponse{Header: &etcdserverpb.ResponseHeader{Revision: 7}}
	if !bytes.Equal(r.Key, workload.Key(0)) && r.Revision != 7 {
		return page
	}
	for i := 0; bytes.Compare(workload.Key(i), r.RangeEnd) < 0 && !page.More; i++ {
		if page.More = len(page.Kvs) == 40; !page.More && bytes.Compare(workload.Key(i), r.Key) >= 0 {
			page.Kvs = append(page.Kvs, &mvccpb.KeyValue{Key: workload.Key(i)})
		}
	}
	return page
}

func (s *etcdServer) Txn(context.Context, *etcdserverpb.TxnRequest) (*etcdserverpb.TxnResponse, error) {
	s.txns.Add(1)
	return &etcdserverpb.TxnResponse{Header: &etcdserverpb.ResponseHeader{}, Succeeded: true}, nil
}

func (s *etcdServer) Status(context.Context, *etcdserverpb.StatusRequest) (*etcdserverpb.StatusResponse, error) {
	return &etcdserverpb.StatusResponse{Header: &etcdserverpb.ResponseHeader{MemberId: 7}, Leader: 7}, nil
}

// TestBenchEtcd checks that bench uses etcd's API and finds the leader with it.
func TestBenchEtcd(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	e, server := &etcdServer{}, grpc.NewServer()
	etcdserverpb.RegisterKVServer(server, e)
	etcdserverpb.RegisterMaintenanceServer(server, e)
	go func() { _ = server.Serve(listener) }() // ends with Stop
	defer server.Stop()
	s := newShell(t)
	bench := func(line string) {
		t.Helper()
		args := append([]string{"bench", "kv", "--api", "etcd", "-o", "json", "--endpoints", listener.Addr().String()},
			strings.Fields(line)...)
		var got struct{ Ops, Errors int }
		if err := json.Unmarshal([]byte(s.ok(args...)), &got); err != nil || got.Ops != 100 || got.Errors != 0 {
			t.Errorf("%s: %+v, %v", line, got, err)
		}
	}
	bench("--count 100 --target leader")
	if e.puts.Load() != 100 {
		t.Errorf("%d puts", e.puts.Load())
	}
	bench("--count 100 --op get --keys 10")
	if e.gets.Load() != 100 || e.puts.Load() != 110 {
		t.Errorf("%d gets, %d puts", e.gets.Load(), e.puts.Load())
	}
	bench("--count 100 --batch 30 --op mixed --keys 50")
	bench("--count 100 --op scan --keys 100")
	if e.txns.Load() != 2+4 { // two fill
		t.Errorf("%d transactions", e.txns.Load())
	}
}
