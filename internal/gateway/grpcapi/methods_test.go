package grpcapi

import (
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/gateway/httpapi"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// idle has all services, none of which does anything: a call that is let through ends as
// unimplemented.
type idle struct{ *Server }

// Register implements registrar.
func (s idle) Register(r grpc.ServiceRegistrar) {
	r = &auth.Registrar{ServiceRegistrar: r, Authorizer: s.authorizer, Methods: Methods, Status: s.Status}
	almanacv1.RegisterKVServer(r, almanacv1.UnimplementedKVServer{})
	almanacv1.RegisterTransactionsServer(r, almanacv1.UnimplementedTransactionsServer{})
	almanacv1.RegisterEventsServer(r, almanacv1.UnimplementedEventsServer{})
	almanacv1.RegisterClusterServer(r, almanacv1.UnimplementedClusterServer{})
	almanacv1.RegisterKeyspacesServer(r, almanacv1.UnimplementedKeyspacesServer{})
	almanacv1.RegisterSchedulesServer(r, almanacv1.UnimplementedSchedulesServer{})
	almanacv1.RegisterGroupsServer(r, almanacv1.UnimplementedGroupsServer{})
	almanacv1.RegisterDeadLettersServer(r, almanacv1.UnimplementedDeadLettersServer{})
	almanacv1.RegisterJobsServer(r, almanacv1.UnimplementedJobsServer{})
	almanacv1.RegisterRecordsServer(r, almanacv1.UnimplementedRecordsServer{})
	almanacv1.RegisterAccessServer(r, almanacv1.UnimplementedAccessServer{})
	almanacv1.RegisterBackupsServer(r, almanacv1.UnimplementedBackupsServer{})
}

// Each method that requires a permission admits only authenticated callers who have it: over gRPC,
// over HTTP and, where the method is available there, on KV.Stream.
func TestEveryMethodEnforcesAccessControl(t *testing.T) {
	g := auth.New(auth.Options{
		Mono: func() clock.Mono { return 1 }, OracleMS: func() int64 { return 10 }, Validity: time.Minute,
	})
	s := New(with(&routes{}, Options{Cluster: testCluster, Node: node{}, Authorizer: g}))
	idling, conn := dial(t, idle{s}), dial(t, s)
	around := func(ctx context.Context, request any, _ *grpc.UnaryServerInfo, do grpc.UnaryHandler) (any, error) {
		return do(ctx, request)
	}
	pages := httpapi.New(httpapi.Options{
		MemoryLimiter: &admission.MemoryLimiter{}, Status: s.Status, Unary: around, Streams: 1, MaxWait: time.Minute,
	})
	idle{s}.Register(pages)

	within := make(map[protoreflect.FullName]protoreflect.FieldDescriptor) // calls of KV.Stream, by their requests
	for all, i := (&almanacv1.StreamCall{}).ProtoReflect().Descriptor().
		Oneofs().Get(0).Fields(), 0; i < all.Len(); i++ {
		within[all.Get(i).Message().FullName()] = all.Get(i)
	}
	made := make(map[string]int)
	for _, method := range slices.Sorted(maps.Keys(Methods)) {
		m := methodOf(t, method)
		request := filled(t, m.Input(), 4)
		needs, err := Methods[method].Rule(t.Context(), request)
		_, public := auth.Public(t.Context(), nil)
		_, authenticated := auth.Authenticated(t.Context(), nil)
		if err != nil && err != public && err != authenticated {
			t.Fatalf("%s: %v", method, err)
		}
		if len(needs) == 0 {
			continue // it needs no grant, shows only what the caller may see, or judges each call in it
		}
		half, cut := halves(needs)
		g.Install(bookOf(needs, half), 1)
		for token, want := range map[string]codes.Code{
			"": codes.Unauthenticated, "unknown": codes.Unauthenticated, "ended": codes.Unauthenticated,
			"other": codes.PermissionDenied, "half": codes.PermissionDenied, "right": codes.Unimplemented,
			"root": codes.Unimplemented,
		} {
			if token == "half" && !cut {
				continue
			}
			check := func(way string, got codes.Code) {
				if made[way]++; got != want {
					t.Errorf("%s %s, with the proof %q: %v, want %v", method, way, token, got, want)
				}
			}
			if !m.IsStreamingClient() {
				check("over gRPC", overGRPC(t, idling, token, method, request))
				check("over HTTP", overHTTP(t, pages, token, method, request))
			} else if want != codes.Unimplemented { // it is judged once the service reads its first message
				check("over gRPC", overGRPC(t, conn, token, method, request))
			}
			if f := within[m.Input().FullName()]; f != nil && want != codes.Unimplemented {
				call := &almanacv1.StreamCall{Id: 1}
				call.ProtoReflect().Set(f, protoreflect.ValueOfMessage(request.ProtoReflect()))
				check("within KV.Stream", refusal(t, conn, showing(token), call))
			}
		}
	}
	if made["over gRPC"] < 300 || made["over HTTP"] < 300 || made["within KV.Stream"] < 30 {
		t.Errorf("only so many calls were made: %v", made)
	}
}

// bookOf returns the records of users who may do exactly what a call needs, half of that, or
// something else. Each user has a token with the same name as the user.
func bookOf(needs, half []rbac.Grant) *rbac.Snapshot {
	users := []*rbac.User{
		{Name: "right", Grants: needs}, {Name: "half", Grants: half},
		{Name: "other", Grants: []rbac.Grant{rbac.OnTopic(rbac.Publish, "none")}},
	}
	tokens := []*rbac.Token{{Name: "ended", User: rbac.Root, ExpiresMS: 9}, {Name: "root", User: rbac.Root}}
	for _, u := range users {
		tokens = append(tokens, &rbac.Token{Name: u.Name, User: u.Name})
	}
	for _, t := range tokens {
		t.Hash = sha256.Sum256([]byte(t.Name))
	}
	return rbac.NewSnapshot(rbac.Rules{On: true, Changes: 1}, users, nil, tokens)
}

// halves cuts the spans of keys that a call needs; cut is false if it needs none.
func halves(needs []rbac.Grant) (half []rbac.Grant, cut bool) {
	for _, n := range needs {
		if n.Keyspace != "" && !n.Span.IsPoint() && len(n.Span.Start) > 0 {
			n.Span.End, cut = append(n.Span.Start, 1), true
		}
		half = append(half, n)
	}
	return half, cut
}

func showing(token string) metadata.MD {
	if token == "" {
		return nil
	}
	return metadata.Pairs("authorization", "Bearer "+token)
}

// overGRPC makes a call, and returns how it ends.
func overGRPC(t *testing.T, conn *grpc.ClientConn, token, method string, request proto.Message) codes.Code {
	t.Helper()
	both := &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}
	stream, err := conn.NewStream(metadata.NewOutgoingContext(testContext(t), showing(token)), both, method)
	if err != nil {
		t.Fatal(err)
	}
	if err := stream.SendMsg(request); err != nil && !errors.Is(err, io.EOF) {
		t.Fatal(err)
	}
	_ = stream.CloseSend()
	return status.Code(stream.RecvMsg(&almanacv1.GetResponse{}))
}

// overHTTP makes a call, and returns the code of its answer.
func overHTTP(t *testing.T, s http.Handler, token, method string, request proto.Message) codes.Code {
	t.Helper()
	body, err := protojson.Marshal(request)
	if err != nil {
		t.Fatal(err)
	}
	r := httptest.NewRequestWithContext(t.Context(), http.MethodPost, method, strings.NewReader(string(body)))
	r.Header.Set("Content-Type", "application/json")
	r.Header.Set("Accept", "application/x-ndjson") // for those that answer with a stream
	if token != "" {
		r.Header.Set("Authorization", "Bearer "+token)
	}
	w := httptest.NewRecorder()
	s.ServeHTTP(w, r)
	switch w.Code {
	case http.StatusUnauthorized:
		return codes.Unauthenticated
	case http.StatusForbidden:
		return codes.PermissionDenied
	case http.StatusNotImplemented:
		return codes.Unimplemented
	}
	t.Errorf("%s over HTTP: %d %s", method, w.Code, w.Body)
	return codes.Unknown
}

// refusal makes a call within KV.Stream, and returns why it is refused.
func refusal(t *testing.T, conn *grpc.ClientConn, token metadata.MD, call *almanacv1.StreamCall) codes.Code {
	t.Helper()
	stream, err := almanacv1.NewKVClient(conn).Stream(metadata.NewOutgoingContext(testContext(t), token))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = stream.CloseSend() }()
	sendCalls(t, stream, call)
	for {
		m, err := stream.Recv()
		if err != nil {
			return status.Code(err)
		}
		for _, r := range m.Replies {
			return codes.Code(r.GetError().GetCode())
		}
	}
}

func methodOf(t *testing.T, method string) protoreflect.MethodDescriptor {
	t.Helper()
	name := strings.ReplaceAll(strings.TrimPrefix(method, "/"), "/", ".")
	d, err := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
	if err != nil {
		t.Fatal(err)
	}
	return d.(protoreflect.MethodDescriptor)
}

// filled returns a request with something in all messages that it has, down to some depth, and with
// a span of keys wherever it can have one.
func filled(t *testing.T, d protoreflect.MessageDescriptor, depth int) proto.Message {
	t.Helper()
	kind, err := protoregistry.GlobalTypes.FindMessageByName(d.FullName())
	if err != nil {
		t.Fatal(err)
	}
	m := kind.New()
	for i := range d.Fields().Len() {
		f := d.Fields().Get(i)
		switch {
		case f.IsMap():
		case f.Kind() == protoreflect.MessageKind && depth > 0:
			sub := protoreflect.ValueOfMessage(filled(t, f.Message(), depth-1).ProtoReflect())
			if f.IsList() {
				m.Mutable(f).List().Append(sub)
			} else if o := f.ContainingOneof(); o == nil || m.WhichOneof(o) == nil {
				m.Set(f, sub)
			}
		case f.IsList():
		case f.Name() == "key" && f.Kind() == protoreflect.BytesKind, f.Name() == "start" &&
			f.Kind() == protoreflect.BytesKind:
			m.Set(f, protoreflect.ValueOfBytes([]byte("a")))
		case f.Name() == "end" && f.Kind() == protoreflect.BytesKind:
			m.Set(f, protoreflect.ValueOfBytes([]byte("c")))
		case f.Name() == "topic" && f.Kind() == protoreflect.StringKind, f.Name() == "name" &&
			f.Kind() == protoreflect.StringKind:
			m.Set(f, protoreflect.ValueOfString("mail"))
		}
	}
	return m.Interface()
}
