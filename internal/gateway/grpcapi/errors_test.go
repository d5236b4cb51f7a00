package grpcapi

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

func TestEveryKindHasACode(t *testing.T) {
	for k := fault.Internal; k <= fault.RateLimited; k++ {
		code := codeOf(k)
		if code == codes.OK || (code == codes.Internal) != (k == fault.Internal) {
			t.Errorf("kind %s has code %s", k, code)
		}
	}
	if codeOf(0) != codes.Internal || codeOf(250) != codes.Internal {
		t.Error("an unknown kind is not internal")
	}
	// gRPC may repeat calls that fail with Unavailable.
	for _, k := range []fault.Kind{fault.UnknownOutcome, fault.Deadline, fault.Internal} {
		if codeOf(k) == codes.Unavailable {
			t.Errorf("%s, which leaves a write in doubt, is Unavailable", k)
		}
	}
}

func TestErrorsCarryCodeAndDetail(t *testing.T) {
	a := New(with(&routes{}, Options{Node: node{}}))
	f := fault.NotLeaderOf(7, 2).WithRemedy("ask node 2")
	for name, err := range map[string]error{"itself": f, "wrapped": fmt.Errorf("while asking: %w", f)} {
		st := a.status(err)
		d := detail(t, st)
		if status.Code(st) != codes.Unavailable || d.Reason != "not_leader" || d.Remedy != "ask node 2" ||
			d.LeaderAddress != "two:7400" || d.RangeId != 7 {
			t.Errorf("%s: %v with %v", name, st, d)
		}
	}
	if d := detail(t, a.status(fault.NotLeaderOf(7, 3))); d.LeaderAddress != "" {
		t.Errorf("an unknown leader has the address %q", d.LeaderAddress)
	}
	if a.status(nil) != nil {
		t.Error("no error became one")
	}
}

// A routing error includes the relevant ranges, with their boundaries as user keys.
func TestErrorsIncludeRoutes(t *testing.T) {
	f := fault.NotLeaderOf(7, 2)
	f.Routes = []base.RangeDescriptor{
		{Range: 7, Keyspace: base.DefaultKeyspace, Span: keys.UserSpan(base.DefaultKeyspace, []byte("a"), []byte("m")),
			SpanEpoch: 3, ConfigEpoch: 4,
			Replicas: []base.ReplicaDescriptor{{Node: 2}, {Node: 5}}},
		{Range: 8, Topic: 1, Span: keys.PartitionSpan(1, 2, 8)},
	}
	r := &routes{topics: []catalogue.Topic{{ID: 1, Name: "t", Partitions: 8}}}
	d := detail(t, New(with(r, Options{Node: node{}})).status(f))
	want := []*almanacv1.Route{
		{RangeId: 7, Keyspace: "default", Start: []byte("a"), End: []byte("m"), SpanEpoch: 3, ConfigEpoch: 4, Leader: 2,
			Replicas: []uint64{2, 5}},
		{RangeId: 8, Topic: "t", Start: []byte("2"), Partitions: 8},
	}
	if !slices.EqualFunc(d.Routes, want, func(a, b *almanacv1.Route) bool { return proto.Equal(a, b) }) {
		t.Errorf("got %v", d.Routes)
	}
}

func TestStatusConvertsNonFaultErrors(t *testing.T) {
	a := (*errorEncoder)(nil)
	for _, c := range []struct {
		err  error
		want fault.Kind
	}{
		{fmt.Errorf("surprise"), fault.Internal},
		{context.Canceled, fault.Cancelled},
		{fmt.Errorf("x: %w", context.DeadlineExceeded), fault.Deadline},
		// The cause of a fault does not hide the fault.
		{fault.Wrap(fault.UnknownOutcome, status.Error(codes.Unavailable, "gone"), "no answer"), fault.UnknownOutcome},
		{fault.Wrap(fault.UnknownOutcome, context.DeadlineExceeded, "no answer"), fault.UnknownOutcome},
	} {
		wantReason(t, a.status(c.err), c.want)
	}
	st := status.Error(codes.Canceled, "the stream broke")
	if a.status(st) != st {
		t.Error("a status did not stay one")
	}
	odd := fault.New(fault.Invalid, "key \xff").WithRemedy("not \xfe").OnRange(base.RangeID(1))
	if m := a.message(odd); strings.Contains(m.Message, "\xff") || strings.Contains(m.Detail.Remedy, "\xfe") {
		t.Errorf("%q and %q cannot be sent as strings", m.Message, m.Detail.Remedy)
	}
}

// Many clients accept only 8 KiB of metadata. They must receive the reason of an error regardless
// of its length.
func TestErrorsFitIntoMetadata(t *testing.T) {
	long := fault.New(fault.NotLeader, "%s", strings.Repeat("ü", 3000)).WithRemedy("%s", strings.Repeat("ä", 3000))
	for i := range 100 {
		key := keys.User(base.DefaultKeyspace, []byte(strings.Repeat("k", 100*i)))
		long.Routes = append(long.Routes,
			base.RangeDescriptor{Range: base.RangeID(i), Keyspace: base.DefaultKeyspace, Span: base.PointSpan(key)})
	}
	r := &routes{read: func(context.Context, wire.ReadRequest) (wire.ReadReply, error) {
		return wire.ReadReply{}, long
	}}
	conn := dial(t, New(with(r, Options{Node: node{}})), grpc.WithMaxHeaderListSize(8<<10))
	_, err := almanacv1.NewKVClient(conn).Get(testContext(t), &almanacv1.GetRequest{Key: []byte("k")})
	wantReason(t, err, fault.NotLeader)
	if d := detail(t, err); len(d.Routes) == 0 || !strings.HasSuffix(d.Remedy, "ä...") {
		t.Errorf("%d routes, remedy %q", len(d.Routes), d.Remedy)
	}
}
