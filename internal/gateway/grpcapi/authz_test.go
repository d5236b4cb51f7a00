package grpcapi

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// authorizerGranting returns an authorizer that gives the listed grants to anonymous callers.
func authorizerGranting(t *testing.T, grants ...string) *auth.Authorizer {
	t.Helper()
	list, err := rbac.ParseAll(strings.Fields(strings.Join(grants, " ")))
	if err != nil {
		t.Fatal(err)
	}
	g := auth.New(auth.Options{
		Mono: func() clock.Mono { return 1 }, OracleMS: func() int64 { return 1 }, Validity: time.Minute,
	})
	g.Install(rbac.NewSnapshot(rbac.Rules{On: true, Changes: 1}, []*rbac.User{{Name: rbac.Anonymous, Grants: list}},
		nil, nil), 1)
	return g
}

func TestRulesRequireExpectedGrants(t *testing.T) {
	key := func(s string) []byte { return []byte(s) }
	put := &almanacv1.PutRequest{Key: key("a")}
	guarded := &almanacv1.PublishRequest{
		Topic: "t", Events: []*almanacv1.NewEvent{
			{}, {OnlyIf: &almanacv1.Guard{Keyspace: "shop", Compares: []*almanacv1.Compare{{Key: key("a")}}}},
		},
	}
	onEvents := []*almanacv1.TxnItem{
		{Item: &almanacv1.TxnItem_Publish{Publish: &almanacv1.PublishRequest{Topic: "t"}}},
		{Item: &almanacv1.TxnItem_Cancel{Cancel: &almanacv1.EventsCancelRequest{Topic: "t"}}},
		{Item: &almanacv1.TxnItem_Reschedule{Reschedule: &almanacv1.EventsRescheduleRequest{Topic: "t"}}},
		{Item: &almanacv1.TxnItem_Ack{Ack: &almanacv1.TxnAck{Topic: "t"}}},
	}
	for _, x := range []struct {
		method  string
		request proto.Message
		grants  string
		want    fault.Kind
	}{
		{almanacv1.KV_Get_FullMethodName, &almanacv1.GetRequest{Key: key("a")}, "read:default/a", 0},
		{almanacv1.KV_Get_FullMethodName, &almanacv1.GetRequest{Key: key("a"), Keyspace: "shop"}, "read:default/a",
			fault.Unauthenticated},
		{almanacv1.KV_Range_FullMethodName, &almanacv1.RangeRequest{Key: key("a"), End: key("c")}, "read:default/[a,b)",
			fault.Unauthenticated},
		{almanacv1.KV_Range_FullMethodName, &almanacv1.RangeRequest{Key: key("a"), End: key("c")},
			"read:default/[a,b) read:default/[b,c)", 0},
		{almanacv1.KV_Range_FullMethodName, &almanacv1.RangeRequest{Key: key("a"), ToEnd: true}, "read:default/a*",
			fault.Unauthenticated},
		{almanacv1.KV_Range_FullMethodName, &almanacv1.RangeRequest{Key: key("c"), End: key("a")}, "read:default/*",
			fault.Invalid},
		{almanacv1.KV_Scan_FullMethodName, &almanacv1.ScanRequest{Start: key("a")}, "read:default/[a,b)",
			fault.Unauthenticated},
		{almanacv1.KV_Put_FullMethodName, put, "write:default/a", 0},
		{almanacv1.KV_Put_FullMethodName, put, "read:default/a", fault.Unauthenticated},
		{almanacv1.KV_Put_FullMethodName, &almanacv1.PutRequest{Key: key("a"), PrevKv: true}, "write:default/a",
			fault.Unauthenticated},
		{almanacv1.KV_Put_FullMethodName, &almanacv1.PutRequest{Key: key("a"), IfAbsent: true}, "write:default/a",
			fault.Unauthenticated},
		{almanacv1.KV_Delete_FullMethodName, &almanacv1.DeleteRequest{Key: key("a"), Prefix: true}, "write:default/a",
			fault.Unauthenticated},
		{almanacv1.KV_Txn_FullMethodName, &almanacv1.TxnRequest{
			Compares: []*almanacv1.Compare{{Key: key("b")}}, Then: []*almanacv1.Op{{Op: &almanacv1.Op_Put{Put: put}}},
		}, "write:default/a", fault.Unauthenticated},
		{almanacv1.KV_Txn_FullMethodName, &almanacv1.TxnRequest{
			Compares: []*almanacv1.Compare{{Key: key("b")}}, Then: []*almanacv1.Op{{Op: &almanacv1.Op_Put{Put: put}}},
		}, "write:default/a read:default/b", 0},
		{almanacv1.KV_Txn_FullMethodName, &almanacv1.TxnRequest{
			Else: []*almanacv1.Op{
				{Op: &almanacv1.Op_Txn{
					Txn: &almanacv1.TxnRequest{Then: []*almanacv1.Op{{Op: &almanacv1.Op_Put{Put: put}}}},
				}},
			},
		}, "read:default/*", fault.Unauthenticated},
		{almanacv1.Transactions_Commit_FullMethodName, &almanacv1.CommitRequest{
			Reads: []*almanacv1.RangeRequest{{Key: key("b")}},
			Items: []*almanacv1.TxnItem{{Item: &almanacv1.TxnItem_Put{Put: put}}},
		}, "write:default/*", fault.Unauthenticated},
		{almanacv1.Transactions_Commit_FullMethodName, &almanacv1.CommitRequest{
			Reads: []*almanacv1.RangeRequest{{Key: key("b")}},
			Items: []*almanacv1.TxnItem{{Item: &almanacv1.TxnItem_Put{Put: put}}},
		}, "write:default/a read:default/b", 0},
		{almanacv1.Transactions_Commit_FullMethodName, &almanacv1.CommitRequest{
			Items: []*almanacv1.TxnItem{
				{Item: &almanacv1.TxnItem_Delete{Delete: &almanacv1.DeleteRequest{Key: key("a"), Keyspace: "shop"}}},
			},
		}, "write:default/a", fault.Unauthenticated},
		{almanacv1.Transactions_Commit_FullMethodName, &almanacv1.CommitRequest{Items: onEvents},
			"publish:t subscribe:t", 0},
		{almanacv1.Transactions_Commit_FullMethodName, &almanacv1.CommitRequest{Items: onEvents[:1]}, "subscribe:t",
			fault.Unauthenticated},
		{almanacv1.Transactions_Commit_FullMethodName, &almanacv1.CommitRequest{Items: onEvents[1:2]}, "subscribe:t",
			fault.Unauthenticated},
		{almanacv1.Transactions_Commit_FullMethodName, &almanacv1.CommitRequest{Items: onEvents[2:3]}, "subscribe:t",
			fault.Unauthenticated},
		{almanacv1.Transactions_Commit_FullMethodName, &almanacv1.CommitRequest{Items: onEvents[3:]}, "publish:t",
			fault.Unauthenticated},
		{almanacv1.Events_Publish_FullMethodName, &almanacv1.PublishRequest{Topic: "mail-1"}, "publish:mail-*", 0},
		{almanacv1.Events_Publish_FullMethodName, &almanacv1.PublishRequest{Topic: "mail"},
			"publish:mail-* subscribe:mail", fault.Unauthenticated},
		{almanacv1.Events_Publish_FullMethodName, guarded, "publish:t read:shop/a", 0},
		{almanacv1.Events_Publish_FullMethodName, guarded, "publish:t read:shop/b write:shop/a", fault.Unauthenticated},
		{almanacv1.Transactions_Commit_FullMethodName, &almanacv1.CommitRequest{
			Items: []*almanacv1.TxnItem{{Item: &almanacv1.TxnItem_Publish{Publish: guarded}}},
		}, "publish:t", fault.Unauthenticated},
		{almanacv1.Events_DescribeTopic_FullMethodName, &almanacv1.DescribeTopicRequest{Name: "mail"},
			"subscribe:mail", 0},
		{almanacv1.Events_DeleteTopic_FullMethodName, &almanacv1.DeleteTopicRequest{Name: "mail"},
			"subscribe:mail publish:mail", fault.Unauthenticated},
		{almanacv1.Jobs_List_FullMethodName, &almanacv1.JobsListRequest{Topic: "mail"}, "subscribe:mail", 0},
		{almanacv1.Jobs_List_FullMethodName, &almanacv1.JobsListRequest{Topic: "mail"},
			"view publish:mail subscribe:other", fault.Unauthenticated},
		{almanacv1.Jobs_Change_FullMethodName,
			&almanacv1.JobsChangeRequest{Topic: "mail", Action: almanacv1.JobAction_JOB_ACTION_PURGE},
			"subscribe:mail", 0},
		{almanacv1.Jobs_Change_FullMethodName,
			&almanacv1.JobsChangeRequest{Topic: "mail", Action: almanacv1.JobAction_JOB_ACTION_CANCEL},
			"subscribe:mail", fault.Unauthenticated},
		{almanacv1.Jobs_Change_FullMethodName,
			&almanacv1.JobsChangeRequest{Topic: "mail", Action: almanacv1.JobAction_JOB_ACTION_CANCEL},
			"publish:mail", fault.Unauthenticated},
		{almanacv1.Jobs_Change_FullMethodName,
			&almanacv1.JobsChangeRequest{Topic: "mail", Action: almanacv1.JobAction_JOB_ACTION_CANCEL},
			"publish:mail subscribe:mail", 0},
		{almanacv1.Records_Await_FullMethodName, &almanacv1.RecordsAwaitRequest{Topic: "mail"},
			"publish:mail", 0},
		{almanacv1.Records_Await_FullMethodName, &almanacv1.RecordsAwaitRequest{Topic: "mail"},
			"manage:mail", fault.Unauthenticated},
		{almanacv1.Records_Signal_FullMethodName, &almanacv1.RecordsSignalRequest{Topic: "mail"},
			"publish:mail", 0},
		{almanacv1.Records_Signal_FullMethodName, &almanacv1.RecordsSignalRequest{Topic: "mail"},
			"subscribe:mail", fault.Unauthenticated},
		{almanacv1.Records_Load_FullMethodName, &almanacv1.RecordsLoadRequest{Topic: "mail"},
			"subscribe:mail", 0},
		{almanacv1.Records_Load_FullMethodName, &almanacv1.RecordsLoadRequest{Topic: "mail"},
			"publish:mail", fault.Unauthenticated},
		{almanacv1.Records_Describe_FullMethodName, &almanacv1.RecordsDescribeRequest{Topic: "mail", Steps: true},
			"subscribe:mail", 0},
		{almanacv1.Records_Describe_FullMethodName, &almanacv1.RecordsDescribeRequest{Topic: "mail", Steps: true},
			"publish:mail", fault.Unauthenticated},
		{almanacv1.Jobs_Retry_FullMethodName, &almanacv1.JobsRetryRequest{Topic: "mail"}, "subscribe:mail", 0},
		{almanacv1.Jobs_Retry_FullMethodName, &almanacv1.JobsRetryRequest{Topic: "mail"},
			"view publish:mail subscribe:other", fault.Unauthenticated},
		{almanacv1.DeadLetters_Get_FullMethodName, &almanacv1.DeadLettersGetRequest{
			Select: &almanacv1.DeadLetterSelection{Topic: "mail"},
		}, "subscribe:mail", 0},
		{almanacv1.Keyspaces_Delete_FullMethodName, &almanacv1.KeyspacesDeleteRequest{Name: "shop"},
			"manage:shop/*", 0},
		{almanacv1.Keyspaces_Delete_FullMethodName, &almanacv1.KeyspacesDeleteRequest{Name: "shop"},
			"write:shop/* manage:shop", fault.Unauthenticated},
		{almanacv1.Cluster_Leave_FullMethodName, &almanacv1.LeaveRequest{}, "view", fault.Unauthenticated},
		{almanacv1.Cluster_Status_FullMethodName, &almanacv1.StatusRequest{}, "admin", 0},
	} {
		if err := authorizerGranting(t, x.grants).
			Authorize(t.Context(), x.method, Methods[x.method].Rule, x.request); fault.KindOf(err) != x.want {
			t.Errorf("%s %v with %s: %v", x.method, x.request, x.grants, err)
		}
	}
}

// Every method has a rule that accepts the method's request type.
func TestEveryMethodHasMatchingRule(t *testing.T) {
	seen := 0
	protoregistry.GlobalFiles.RangeFilesByPackage("almanac.v1", func(file protoreflect.FileDescriptor) bool {
		if file == almanacv1.File_almanac_v1_dev_proto { // package dev serves it, with its own rules
			return true
		}
		for i := range file.Services().Len() {
			methods := file.Services().Get(i).Methods()
			for j := range methods.Len() {
				m := methods.Get(j)
				request, err := protoregistry.GlobalTypes.FindMessageByName(m.Input().FullName())
				rule := Methods["/"+string(m.Parent().FullName())+"/"+string(m.Name())].Rule
				if err != nil || rule == nil {
					t.Fatalf("%s: %v, or it has no rule", m.FullName(), err)
				}
				_, _ = rule(t.Context(), request.New().Interface()) // an empty request may be refused
				seen++
			}
		}
		return true
	})
	if seen != len(Methods) {
		t.Errorf("there are %d methods and %d rules", seen, len(Methods))
	}
}

func TestStreamAuthorizesEachCall(t *testing.T) {
	bothWays(t, func(t *testing.T, r *routes) {
		r.read = func(_ context.Context, req wire.ReadRequest) (wire.ReadReply, error) {
			return wire.ReadReply{
				At: 3, Results: []mvcc.RangeResult{{KVs: []mvcc.KeyValue{{Key: req.Reads[0].Span.Start}}}},
			}, nil
		}
		g := authorizerGranting(t, "read:default/a")
		conn := dial(t, New(with(r, Options{Cluster: testCluster, Node: node{}, Authorizer: g})))
		stream, err := almanacv1.NewKVClient(conn).Stream(testContext(t))
		if err != nil {
			t.Fatal(err)
		}
		sendCalls(t, stream, getCall(1, "a"), getCall(2, "b"))
		got := receive(t, stream, 2)
		if got[1].GetGet() == nil || got[2].GetError().GetDetail().GetReason() != fault.Unauthenticated.String() {
			t.Errorf("got %v", got)
		}
		g.Install(rbac.NewSnapshot(rbac.Rules{On: true, Changes: 2}, nil, nil, nil), 1)
		sendCalls(t, stream, getCall(3, "a"))
		if got := receive(t, stream, 1); got[3].GetError().GetDetail().GetReason() != fault.Unauthenticated.String() {
			t.Errorf("after the right was taken away: %v", got)
		}
	})
}

// A call that waits for capacity on its stream is authorized with the permissions that its caller
// has after the wait.
func TestStreamReauthorizesAfterWaiting(t *testing.T) {
	bothWays(t, func(t *testing.T, r *routes) {
		held, g := newGate("a"), authorizerGranting(t, "read:default/*")
		conn := dial(t, New(with(held.behind(r),
			Options{Cluster: testCluster, Node: node{}, Authorizer: g, Limits: Limits{StreamCalls: 1}})))
		stream, err := almanacv1.NewKVClient(conn).Stream(testContext(t))
		if err != nil {
			t.Fatal(err)
		}
		sendCalls(t, stream, getCall(1, "a"), getCall(2, "a"))
		<-held.started
		g.Install(rbac.NewSnapshot(rbac.Rules{On: true, Changes: 2}, nil, nil, nil), 1)
		close(held.free["a"])
		if got := receive(t, stream, 2); got[1].GetGet() == nil ||
			got[2].GetError().GetDetail().GetReason() != fault.Unauthenticated.String() {
			t.Errorf("got %v", got)
		}
	})
}

func TestRoutesShowOnlyWhatTheCallerMayRead(t *testing.T) {
	ranges := []base.RangeDescriptor{
		{Range: 2, Span: keys.UserSpan(base.DefaultKeyspace, nil, []byte("m")), Keyspace: base.DefaultKeyspace},
		{Range: 3, Span: keys.UserSpan(base.DefaultKeyspace, []byte("m"), []byte("secret")),
			Keyspace: base.DefaultKeyspace},
		{Range: 4, Span: keys.UserSpan(base.DefaultKeyspace, []byte("secret"), nil), Keyspace: base.DefaultKeyspace},
	}
	whole := []base.RangeDescriptor{
		{Range: 2, Span: keys.UserSpan(base.DefaultKeyspace, nil, nil), Keyspace: base.DefaultKeyspace},
	}
	seesRoutes(t, ranges, "read:default/[,n)", "[,m)", "[m,n)")
	seesRoutes(t, ranges, "read:default/m write:default/*", "[,m)", "[m,m\x00)")
	seesRoutes(t, ranges, "read:default/[n,o) read:default/p* write:default/*", "[n,q)")
	seesRoutes(t, ranges, "write:default/[b,d) write:default/[o,p)", "[b,d)", "[o,p)")
	seesRoutes(t, ranges, "write:default/[b,n)") // its part of each range would end at m
	seesRoutes(t, ranges, "write:default/[b,d) read:default/f", "[b,f\x00)")
	// it has no ends, so the caller's requests find their way as quickly as any
	seesRoutes(t, whole, "read:default/a", "[,)")
	seesRoutes(t, whole, "read:shop/*")
}

// seesRoutes checks the spans of the routes that a caller with some grants sees.
func seesRoutes(t *testing.T, ranges []base.RangeDescriptor, grants string, want ...string) {
	t.Helper()
	conn := dial(t, New(with(&routes{ranges: ranges},
		Options{Cluster: testCluster, Node: node{}, Authorizer: authorizerGranting(t, grants)})))
	stream, err := almanacv1.NewClusterClient(conn).Routes(testContext(t), &almanacv1.RoutesRequest{})
	if err != nil {
		t.Fatal(err)
	}
	m, err := stream.Recv()
	if err != nil {
		t.Fatal(err)
	}
	var seen []string
	for _, route := range m.GetChanged() {
		seen = append(seen, fmt.Sprintf("[%s,%s)", route.GetStart(), route.GetEnd()))
	}
	if !slices.Equal(seen, want) {
		t.Errorf("with %s the caller sees the routes %q, not %q", grants, seen, want)
	}
}

// A stream ends when its caller loses the permission that it requires.
func TestStreamEndsWhenPermissionIsRevoked(t *testing.T) {
	g := authorizerGranting(t, "subscribe:orders")
	conn := dial(t,
		New(with(withSubscription(newSubscription(1)), Options{Cluster: testCluster, Node: node{}, Authorizer: g})))
	stream, err := almanacv1.NewEventsClient(conn).Subscribe(testContext(t))
	if err != nil {
		t.Fatal(err)
	}
	open := &almanacv1.SubscribeOpen{Topic: "orders", Group: "g"}
	if err := stream.Send(&almanacv1.SubscribeRequest{
		Request: &almanacv1.SubscribeRequest_Open{Open: open},
	}); err != nil {
		t.Fatal(err)
	}
	if _, err := stream.Recv(); err != nil {
		t.Fatal(err)
	}
	g.Install(rbac.NewSnapshot(rbac.Rules{On: true, Changes: 2}, nil, nil, nil), 1)
	if _, err := stream.Recv(); status.Code(err) != codes.Unauthenticated {
		t.Errorf("the stream ended with %v", err)
	}
}
