package client

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
)

// futureRequest returns a request as a later release might define it. It has a list of messages of
// its own type, and one of them may set a field of level 9.
func futureRequest(t *testing.T, setNewField bool) proto.Message {
	options := &descriptorpb.FieldOptions{}
	proto.SetExtension(options, almanacv1.E_Level, uint32(10))
	file, err := protodesc.NewFile(&descriptorpb.FileDescriptorProto{
		Name: new("future.proto"), Syntax: new("proto3"),
		MessageType: []*descriptorpb.DescriptorProto{{Name: new("Future"), Field: []*descriptorpb.FieldDescriptorProto{
			{
				Name: new("parts"), Number: new(int32(100)), TypeName: new(".Future"),
				Label: descriptorpb.FieldDescriptorProto_LABEL_REPEATED.Enum(),
			},
			{
				Name: new("novelty"), Number: new(int32(101)), Options: options,
				Type: descriptorpb.FieldDescriptorProto_TYPE_BOOL.Enum(),
			},
		}}},
	}, nil)
	if err != nil {
		t.Fatal(err)
	}
	d := file.Messages().Get(0)
	request := dynamicpb.NewMessage(d)
	parts := request.Mutable(d.Fields().ByName("parts")).List()
	parts.AppendMutable()
	parts.AppendMutable().Message().Set(d.Fields().ByName("novelty"), protoreflect.ValueOfBool(setNewField))
	return request
}

// levelledCluster accepts every Set.
type levelledCluster struct {
	almanacv1.UnimplementedClusterServer
	level        uint32
	asked, calls atomic.Int32
}

func (s *levelledCluster) Level(context.Context, *almanacv1.LevelRequest) (*almanacv1.LevelResponse, error) {
	s.asked.Add(1)
	return &almanacv1.LevelResponse{Level: s.level}, nil
}

func (s *levelledCluster) Set(context.Context, *almanacv1.SetRequest) (*almanacv1.SetResponse, error) {
	s.calls.Add(1)
	return &almanacv1.SetResponse{}, nil
}

func (s *levelledCluster) Routes(*almanacv1.RoutesRequest, almanacv1.Cluster_RoutesServer) error {
	return nil
}

func TestClientSendsNewFieldsOnlyAtTheirLevel(t *testing.T) {
	for _, level := range []uint32{9, 10} {
		cluster := &levelledCluster{level: level}
		c := openService(t, func(s *grpc.Server) { almanacv1.RegisterClusterServer(s, cluster) })
		set := func(request proto.Message) error {
			return c.pool.Unary(t.Context(), retry.Idempotent, almanacv1.Cluster_Set_FullMethodName, request,
				new(almanacv1.SetResponse))
		}
		if err := set(futureRequest(t, false)); err != nil || cluster.asked.Load() != 0 {
			t.Fatalf("without the new field: %v, after %d questions", err, cluster.asked.Load())
		}
		stream, err := c.Conn().NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true, ServerStreams: true},
			almanacv1.Cluster_Routes_FullMethodName)
		if err != nil {
			t.Fatal(err)
		}
		results := []error{set(futureRequest(t, true)), stream.SendMsg(futureRequest(t, true))}
		if level == 10 {
			if err := errors.Join(results...); err != nil || cluster.asked.Load() != 1 || cluster.calls.Load() != 2 {
				t.Errorf("at level 10: %v, after %d questions", err, cluster.asked.Load())
			}
			continue
		}
		for _, err := range append(results, stream.RecvMsg(new(almanacv1.RoutesResponse))) {
			var e *Error
			if !errors.As(err, &e) || e.Reason != ReasonUnimplemented || !strings.Contains(e.Message, "Future.novelty") ||
				!strings.Contains(e.Remedy, "cluster finalize") {
				t.Errorf("at level %d: %v", level, err)
			}
		}
		if cluster.calls.Load() != 1 || cluster.asked.Load() != 2 {
			t.Errorf("at level %d: %d calls, %d questions", level, cluster.calls.Load(), cluster.asked.Load())
		}
	}
}
