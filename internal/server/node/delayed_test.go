package node

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// The first attempt reaches the node after its retry has returned and the event was published.
func TestDelayedCancelOrRescheduleSparesLaterEvent(t *testing.T) {
	t.Parallel()
	n := start(t, testOptions(t.TempDir()))
	defer stop(n)
	ctx := poll.Context(t, time.Minute)
	var delayed func() error
	delayFirst := func(
		ctx context.Context, method string, request, response any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
		o ...grpc.CallOption,
	) error {
		if delayed != nil || method != almanacv1.Events_Cancel_FullMethodName &&
			method != almanacv1.Events_Reschedule_FullMethodName {
			return invoke(ctx, method, request, response, cc, o...)
		}
		sent := proto.Clone(request.(proto.Message))
		delayed = func() error { return invoke(t.Context(), method, sent, response, cc) }
		return grpcstatus.Error(codes.Unavailable, "the connection was reset")
	}
	c, err := client.Open(ctx, client.Options{
		Endpoints: []string{n.Address()}, DialOptions: []grpc.DialOption{grpc.WithUnaryInterceptor(delayFirst)},
	})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	if _, err := c.Events.CreateTopic(ctx, "t", client.TopicOptions{Partitions: 2}); err != nil {
		t.Fatal(err)
	}
	for _, id := range []string{"cancel", "reschedule"} {
		ref := client.EventRef{MessageID: id}
		if delayed = nil; id == "cancel" {
			_, err = c.Events.Cancel(ctx, "t", ref)
		} else {
			_, err = c.Events.Reschedule(ctx, "t", ref, client.NewEvent{})
		}
		if err != nil {
			t.Fatal(err)
		}
		published, err := c.Events.Publish(ctx, "t", client.NewEvent{MessageID: id, Delay: time.Hour})
		if err != nil {
			t.Fatal(err)
		}
		if err := delayed(); err != nil {
			t.Fatal(err)
		}
		if got, _, err := c.Events.Get(ctx, "t", ref); err != nil || got.Position != published[0].Position {
			t.Errorf("after a delayed %s the event is at %v, %v; want %v", id, got.Position, err, published[0].Position)
		}
	}
}

// A member acks an event after its group was deleted and created again.
func TestAckOfDeletedGroupSparesNewGroup(t *testing.T) {
	t.Parallel()
	n, c := startForTransactions(t)
	ctx := poll.Context(t, time.Minute)
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	var unreachable atomic.Bool
	var conn atomic.Pointer[net.Conn]
	member, err := client.Open(ctx, client.Options{Endpoints: []string{n.Address()}, DialOptions: []grpc.DialOption{
		grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			if unreachable.Load() {
				return nil, errors.New("the network is down")
			}
			dialed, err := new(net.Dialer).DialContext(ctx, "tcp", address)
			conn.Store(&dialed)
			return dialed, err
		}),
	}})
	check(err)
	defer member.Close()

	for _, topic := range []string{"transaction", "reconnect"} {
		_, err := c.Events.CreateTopic(ctx, topic, client.TopicOptions{Partitions: 1})
		check(err)
		_, err = c.Events.Publish(ctx, topic, client.NewEvent{MessageID: "a"})
		check(err)
		s, err := member.Events.Subscribe(ctx, client.SubscribeOptions{Topic: topic, Group: "g"})
		check(err)
		e, err := s.Next(ctx)
		check(err)
		recreate := func() {
			check(c.Groups.Delete(ctx, topic, "g"))
			_, err := c.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{Topic: topic, Group: "g"})
			check(err)
		}
		if topic == "transaction" {
			// The node caches the group's ID at the first ack.
			_, err = member.Update(ctx, func(tx *client.Tx) error { return tx.Ack(s, e) })
			check(err)
			recreate()
			_, err = member.Update(ctx, func(tx *client.Tx) error { return tx.Ack(s, e) })
		} else {
			unreachable.Store(true)
			check((*conn.Load()).Close())
			check(s.Ack(e))
			recreate()
			unreachable.Store(false)
			err = s.Flush(ctx)
		}
		if err == nil || !strings.Contains(err.Error(), `group "g" was deleted`) {
			t.Errorf("%s: the ack returned %v", topic, err)
		}
		_ = s.Close(ctx) // it has ended
		if _, groups, err := c.Events.Get(ctx, topic, client.EventRef{MessageID: "a"}); err != nil ||
			len(groups) != 1 || groups[0].State == "acked" {
			t.Errorf("%s: the new group has the event as %+v, %v", topic, groups, err)
		}
	}
}
