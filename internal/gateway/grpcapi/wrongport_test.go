package grpcapi

import (
	"net"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// A client that calls the peer port learns the client address.
func TestPeerPortNamesTheClientAddress(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	server := grpc.NewServer(grpc.UnknownServiceHandler(WrongPort("db:7400")))
	go func() { _ = server.Serve(l) }()
	defer server.Stop()
	conn, err := grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()
	_, get := almanacv1.NewKVClient(conn).Get(testContext(t), &almanacv1.GetRequest{})
	stream, err := almanacv1.NewKVClient(conn).Stream(testContext(t))
	if err != nil {
		t.Fatal(err)
	}
	_, call := stream.Recv()
	for _, err := range []error{get, call} {
		wantReason(t, err, fault.Unimplemented)
		if !strings.Contains(err.Error(), "peer port") || !strings.Contains(err.Error(), "db:7400") ||
			detail(t, err).Remedy == "" {
			t.Errorf("got %v", err)
		}
	}
}
