package node

import (
	"context"
	"os"
	"path/filepath"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	grpcstatus "google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

func TestIsolatedNodeSendsWorkersAway(t *testing.T) {
	tier.Slow(t)
	t.Parallel()
	_, nodes := three(t)
	c, ctx := connect(t, nodes[0]), poll.Context(t, 10*time.Second)
	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	put(t, c, "a", "1")
	must(c.Events.CreateTopic(ctx, "jobs", client.TopicOptions{Partitions: 1}))
	must(c.Events.Publish(ctx, "jobs", client.NewEvent{}))
	api := almanacv1.NewEventsClient(rawConnection(t, nodes[0].Address()))
	request := &almanacv1.ReceiveRequest{Topic: "jobs", Group: "g", WaitMs: new(int64(60_000))}
	held, err := api.Receive(ctx, request)
	must(held, err)
	subscribe := func() almanacv1.Events_SubscribeClient {
		stream, err := api.Subscribe(ctx)
		must(stream, err)
		open := &almanacv1.SubscribeRequest_Open{Open: &almanacv1.SubscribeOpen{Topic: "jobs", Group: "g"}}
		must(nil, stream.Send(&almanacv1.SubscribeRequest{Request: open}))
		return stream
	}
	idle := subscribe()
	must(idle.Recv())
	poll.True(t, "the local replica has the key", func() bool { return localValue(t, nodes[0], "a") == "1" })

	memberOf(nodes[0]).transport.Close()
	wantUnavailable := func(_ any, err error) {
		t.Helper()
		if grpcstatus.Code(err) != codes.Unavailable {
			t.Errorf("got %v, want unavailable", err)
		}
	}
	wantUnavailable(api.Receive(ctx, request))
	wantUnavailable(idle.Recv())
	wantUnavailable(subscribe().Recv())
	wantUnavailable(api.UpdateDeliveries(ctx, &almanacv1.UpdateDeliveriesRequest{
		Topic: "jobs", Group: "g",
		Updates: []*almanacv1.DeliveryUpdate{{Id: held.Events[0].Id, Action: almanacv1.DeliveryAction_DELIVERY_ACTION_ACK}},
	}))
	if got := localValue(t, nodes[0], "a"); got != "1" {
		t.Errorf("a local read returns %q", got)
	}
}

func TestRequestsBypassOneStalledStore(t *testing.T) {
	t.Parallel()
	_, nodes := three(t)
	put(t, connect(t, nodes...), "a", "1")
	var stalled *Node
	poll.True(t, "a leader", func() bool {
		for _, n := range nodes {
			if v := memberOf(n).store.Replica(base.DefaultRange); v != nil && v.Serving {
				stalled = n
			}
		}
		return stalled != nil
	})
	stalled.stores.noteStall(true)
	defer stalled.stores.noteStall(false)
	poll.True(t, "the stall", func() bool { return memberOf(stalled).store.Stalled() != nil })
	for _, n := range nodes {
		// The generated client does not retry.
		api := almanacv1.NewKVClient(rawConnection(t, n.Address()))
		if _, err := api.Put(poll.Context(t, 10*time.Second), &almanacv1.PutRequest{Key: []byte("a")}); err != nil {
			t.Error(err)
		}
	}
}

// A named pipe in place of the temporary file stalls the write of root's credentials.
func TestRevocationDoesNotWaitForAStalledWrite(t *testing.T) {
	t.Parallel()
	s := startSecured(t, nil)
	pipe := filepath.Join(s.opts.DataDir, "ROOT.tmp")
	if err := syscall.Mkfifo(pipe, 0o600); err != nil {
		t.Fatal(err)
	}
	defer func() {
		reader, _ := os.OpenFile(pipe, os.O_RDWR, 0) // lets the write continue
		_ = os.Remove(pipe)
		_ = reader.Close()
	}()
	// A node that does not confirm a change delays it for a minute.
	ctx, cancel := context.WithTimeout(s.as("root"), 30*time.Second)
	defer cancel()
	access := almanacv1.NewAccessClient(s.conn)
	created, err := access.CreateToken(ctx, &almanacv1.CreateTokenRequest{Token: &almanacv1.Token{Name: "old", User: "root"}})
	wantCode(t, "creating a token", err, codes.OK)
	s.secrets["old"] = created.GetSecret()
	_, err = access.DeleteToken(ctx, &almanacv1.DeleteTokenRequest{Name: "old"})
	wantCode(t, "revoking it", err, codes.OK)
	_, err = almanacv1.NewKVClient(s.conn).Get(s.as("old"), &almanacv1.GetRequest{Key: []byte("a")})
	wantCode(t, "using it", err, codes.Unauthenticated)
	if info, err := os.Stat(pipe); err != nil || info.Mode()&os.ModeNamedPipe == 0 {
		t.Errorf("the write has not stalled: %v", err)
	}
}
