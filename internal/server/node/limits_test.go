package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	grpcstatus "google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/poll"
)

var tenantGrants = []string{"read:default/*", "write:default/*", "publish:mail", "subscribe:mail", "manage:hr/*"}

func (s *securedNode) limit(t *testing.T, user string, requests, bytes uint64) {
	t.Helper()
	_, err := almanacv1.NewAccessClient(s.conn).AlterUser(s.as("root"),
		&almanacv1.AlterUserRequest{Name: user, RateRequests: &requests, RateBytes: &bytes})
	wantCode(t, "setting limits", err, codes.OK)
}

// A call is refused only while the bucket is empty, and never admitted beyond it. The test needs
// no assumption about speed: it runs until refusals, and compares with the time that has passed.
func TestRateLimitAppliesToEveryAPI(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"ann": tenantGrants, "bob": tenantGrants})
	clients := map[string]*client.Client{"ann": showing(t, s.Node, s.secrets["ann"]), "bob": showing(t, s.Node, s.secrets["bob"])}
	post := func(user, url, body string) (*http.Response, []byte) {
		r, _ := http.NewRequestWithContext(s.ctx, http.MethodPost, "http://"+url, strings.NewReader(body))
		r.Header = http.Header{"Authorization": {s.secrets[user]}, "Content-Type": {"application/json"}}
		r.Close = true
		response, err := http.DefaultClient.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		defer response.Body.Close()
		text, _ := io.ReadAll(response.Body)
		return response, text
	}
	overHTTP := func(path, body string) func(string) bool {
		return func(user string) bool {
			response, text := post(user, s.HTTPAddress()+path, body)
			var e struct {
				RetryAfterMS int64 `json:"retry_after_ms"`
			}
			return json.Unmarshal(text, &e) == nil && response.StatusCode == http.StatusTooManyRequests &&
				e.RetryAfterMS > 0 && response.Header.Get("Retry-After") == "1"
		}
	}
	exhausted := func(_ any, err error) bool { return grpcstatus.Code(err) == codes.ResourceExhausted }
	for api, refused := range map[string]func(user string) bool{
		"gRPC": func(user string) bool {
			return exhausted(almanacv1.NewKVClient(s.conn).Get(s.as(user), &almanacv1.GetRequest{Key: []byte("a")}))
		},
		"stream": func(user string) bool {
			_, err := clients[user].KV.Delete(s.ctx, client.Key([]byte("b")))
			e, _ := errors.AsType[*client.Error](err)
			return e != nil && e.Reason == client.ReasonRateLimited && e.RetryAfter > 0
		},
		"scan": func(user string) bool {
			scan, _ := almanacv1.NewKVClient(s.conn).Scan(s.as(user), &almanacv1.ScanRequest{})
			return exhausted(scan.Recv())
		},
		"etcd": func(user string) bool {
			_, err := pb.NewKVClient(s.conn).Range(s.as(user), &pb.RangeRequest{Key: []byte("a")})
			return rpctypes.Error(err) == rpctypes.ErrTooManyRequests
		},
		"etcd's JSON": func(user string) bool {
			response, _ := post(user, s.Address()+"/v3/kv/range", `{"key":"YQ=="}`)
			return response.StatusCode == http.StatusTooManyRequests
		},
		"CronosDB": func(user string) bool {
			return exhausted(cronosdb.NewEventServiceClient(s.conn).Publish(s.as(user),
				&cronosdb.PublishRequest{Event: cronosEvent("mail", "m")}))
		},
		"HTTP":    overHTTP("/v1/topics/mail/events", "x"),
		"Connect": overHTTP("/almanac.v1.KV/Get", `{"key":"YQ=="}`),
	} {
		const limit = 3
		s.limit(t, "ann", 0, 0)
		s.limit(t, "ann", limit, 0)
		began, admitted := time.Now(), 0
		for refusals := 0; refusals < 10*limit && admitted < 100*limit; {
			if !refused("ann") {
				admitted++
			} else if refusals++; refused("bob") {
				t.Fatalf("%s: a user without limits was refused", api)
			}
		}
		if most := 1 + limit*(1+time.Since(began).Seconds()); admitted < 1 || float64(admitted) > most {
			t.Errorf("%s: %d calls were admitted, want at most %.1f", api, admitted, most)
		}
	}
	if shown := metricsOf(t, s, `almanac_requests_refused_total{by="rate"}`); shown != 8*30 {
		t.Errorf("%v refusals were counted", shown)
	}
}

func metricsOf(t *testing.T, s *securedNode, series string) (value float64) {
	_, err := almanacv1.NewAccessClient(s.conn).Set(s.as("root"), &almanacv1.AccessSetRequest{})
	wantCode(t, "disabling access control", err, codes.OK)
	return shown(t, []*Node{s.Node}, series)
}

func TestUserInDebtCanStillAckAndRenewButNotRead(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"ann": tenantGrants})
	ann, leases := showing(t, s.Node, s.secrets["ann"]), pb.NewLeaseClient(s.conn)
	lease, err := leases.LeaseGrant(s.as("ann"), &pb.LeaseGrantRequest{TTL: 60})
	wantCode(t, "granting a lease", err, codes.OK)
	_, err = ann.Events.Publish(s.ctx, "mail", client.NewEvent{})
	wantReason(t, "publishing", err, "")
	_, err = ann.KV.Put(s.ctx, []byte("large"), make([]byte, 1<<20))
	wantReason(t, "writing", err, "")
	events := almanacv1.NewEventsClient(s.conn)
	received, err := events.Receive(s.as("ann"), &almanacv1.ReceiveRequest{Topic: "mail", Group: "g"})
	wantCode(t, "receiving", err, codes.OK)

	s.limit(t, "ann", 0, 100)
	_, err = ann.KV.Get(s.ctx, []byte("large"))
	wantReason(t, "a response above the limit", err, "")
	_, err = ann.KV.Put(s.ctx, []byte("refused"), nil)
	wantReason(t, "the next call", err, client.ReasonRateLimited)
	_, err = events.UpdateDeliveries(s.as("ann"), &almanacv1.UpdateDeliveriesRequest{
		Topic: "mail", Group: "g", Updates: []*almanacv1.DeliveryUpdate{ackOf(received.Events[0].Id)},
	})
	wantCode(t, "an ack", err, codes.OK)
	renewals, _ := leases.LeaseKeepAlive(s.as("ann"))
	_ = renewals.Send(&pb.LeaseKeepAliveRequest{ID: lease.ID})
	_, err = renewals.Recv()
	wantCode(t, "a renewal", err, codes.OK)
	_, err = ann.Keyspaces.List(s.ctx)
	wantReason(t, "an administrative call", err, "")

	s.limit(t, "ann", 0, 0)
	if kv, err := ann.KV.Get(s.ctx, []byte("refused")); kv != nil || err != nil {
		t.Errorf("the refused put has left %v, %v", kv, err)
	}
	_, err = almanacv1.NewAccessClient(s.conn).AlterUser(s.as("root"),
		&almanacv1.AlterUserRequest{Name: "root", RateRequests: new(uint64(1))})
	wantCode(t, "limiting root", err, codes.InvalidArgument)
	if log := s.auditLog(t); !strings.Contains(log, "rate_bytes") || strings.Contains(log, "rate_limited") {
		t.Errorf("the audit log is %s", log)
	}
}

func TestScanIsSlowedDownToTheLimit(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"ann": tenantGrants})
	ann := showing(t, s.Node, s.secrets["ann"])
	for i := range 6 {
		put(t, ann, fmt.Sprint("k", i), strings.Repeat("v", 100_000))
	}
	s.limit(t, "ann", 0, 400_000)
	began, keys := time.Now(), 0
	scan, err := almanacv1.NewKVClient(s.conn).Scan(s.as("ann"), &almanacv1.ScanRequest{Start: []byte("k"), ChunkBytes: 1})
	for err == nil {
		var chunk *almanacv1.ScanResponse
		chunk, err = scan.Recv()
		keys += len(chunk.GetKvs())
	}
	if took := time.Since(began); err != io.EOF || keys != 6 || took < 500*time.Millisecond {
		t.Errorf("the scan returned %d keys in %v, and ended with %v", keys, took, err)
	}
}

func TestPagedReadsAreChargedAndFinish(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"ann": tenantGrants})
	ann := showing(t, s.Node, s.secrets["ann"])
	for range 21 {
		put(t, ann, "k", strings.Repeat("v", 5000))
	}
	s.limit(t, "ann", 1, 0)
	versions := 0
	for _, err := range ann.KV.History(s.ctx, []byte("k")) {
		wantReason(t, "reading the history", err, "")
		versions++
	}
	if versions != 21 {
		t.Errorf("got %d versions", versions)
	}
	s.limit(t, "ann", 0, 10)
	r, _ := http.NewRequestWithContext(s.ctx, http.MethodGet, "http://"+s.HTTPAddress()+"/v1/kv/default/?prefix=k&limit=1", nil)
	r.Header.Set("Authorization", s.secrets["ann"])
	r.Close = true
	response, err := http.DefaultClient.Do(r)
	wantReason(t, "listing", err, "")
	_, _ = io.Copy(io.Discard, response.Body)
	_ = response.Body.Close()
	_, err = ann.KV.Get(s.ctx, []byte("a"))
	if e, _ := errors.AsType[*client.Error](err); e == nil || e.RetryAfter < time.Minute {
		t.Errorf("after the listing, a get returns %v", err)
	}
}

func TestSubscriberInDebtHasItsAcksConfirmed(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"ann": tenantGrants})
	ann := showing(t, s.Node, s.secrets["ann"])
	_, err := ann.Events.Publish(s.ctx, "mail", client.NewEvent{Payload: make([]byte, 500_000)})
	wantReason(t, "publishing", err, "")
	s.limit(t, "ann", 0, 100) // the delivery is paid for after more than an hour
	sub, err := ann.Events.Subscribe(s.ctx, client.SubscribeOptions{Topic: "mail", Group: "g"})
	wantReason(t, "subscribing", err, "")
	e, err := sub.Next(s.ctx)
	wantReason(t, "receiving", err, "")
	wantReason(t, "acking", sub.Ack(e), "")
	wantReason(t, "closing", sub.Close(s.ctx), "")
}

// The first attempt takes effect and empties the bucket, but its response is lost.
func TestClientWaitsForARateLimitAfterAnUnknownOutcome(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"ann": tenantGrants})
	var attempts atomic.Int32
	loseFirst := func(
		ctx context.Context, method string, request, response any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
		o ...grpc.CallOption,
	) error {
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", s.secrets["ann"])
		err := invoke(ctx, method, request, response, cc, o...)
		if method == almanacv1.Events_Cancel_FullMethodName && attempts.Add(1) == 1 {
			return grpcstatus.Error(codes.Unavailable, "the connection was reset")
		}
		return err
	}
	c, err := client.Open(s.ctx, client.Options{
		Endpoints: []string{s.Address()}, Token: s.secrets["ann"], DialOptions: []grpc.DialOption{grpc.WithUnaryInterceptor(loseFirst)},
	})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	id := strings.Repeat("i", 200)
	_, err = c.Events.Publish(s.ctx, "mail", client.NewEvent{MessageID: id, Delay: time.Hour})
	wantReason(t, "publishing", err, "")
	s.limit(t, "ann", 0, 120)
	_, err = c.Events.Cancel(s.ctx, "mail", client.EventRef{MessageID: id})
	wantReason(t, "cancelling", err, "")

	s.limit(t, "ann", 20, 0)
	_, err = c.Update(s.ctx, func(tx *client.Tx) error {
		for i := range 30 {
			if _, err := tx.Get(s.ctx, fmt.Append(nil, i)); err != nil {
				return err
			}
		}
		return tx.Put([]byte("b"), nil)
	})
	wantReason(t, "a transaction with more calls than the bucket holds", err, "")
}

func TestOnlyAdministratorsControlQuotas(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"ann": tenantGrants})
	keyspaces := almanacv1.NewKeyspacesClient(s.conn)
	alter := func(user, name string, quota uint64) error {
		_, err := keyspaces.Alter(s.as(user), &almanacv1.KeyspacesAlterRequest{Name: name, QuotaBytes: &quota})
		return err
	}
	wantCode(t, "root sets a quota", alter("root", "hr", 100), codes.OK)
	wantCode(t, "a quota on system", alter("root", "system", 100), codes.InvalidArgument)
	wantCode(t, "a negative quota", alter("root", "hr", 1<<64-1), codes.InvalidArgument)
	wantCode(t, "the tenant removes the quota", alter("ann", "hr", 0), codes.PermissionDenied)
	_, err := keyspaces.Alter(s.as("ann"), &almanacv1.KeyspacesAlterRequest{Name: "hr", Ranges: 2})
	wantCode(t, "the tenant splits the keyspace", err, codes.OK)
	_, err = keyspaces.Delete(s.as("ann"), &almanacv1.KeyspacesDeleteRequest{Name: "hr"})
	wantCode(t, "the tenant deletes the keyspace", err, codes.PermissionDenied)
}

func TestQuotaHoldsThroughASplitAndANewPlacementLeader(t *testing.T) {
	t.Parallel()
	_, nodes := three(t)
	c, ctx := connect(t, nodes...), poll.Context(t, time.Minute)
	poll.Until(t, 20*time.Second, "the keyspace", func(ctx context.Context) error {
		_, err := c.Keyspaces.Create(ctx, &almanacv1.KeyspacesCreateRequest{Name: "q", QuotaBytes: 1500, IfNotExists: true})
		return err
	})
	q := c.WithKeyspace("q")
	write := func(ctx context.Context, key string) error {
		_, err := q.Put(ctx, []byte(key), make([]byte, 1000))
		return err
	}
	poll.Until(t, 20*time.Second, "the quota", func(ctx context.Context) bool {
		return client.ReasonOf(errors.Join(write(ctx, "a"), write(ctx, "z"))) != client.ReasonQuotaExceeded
	})
	// staysFull writes until the catalogue has had time for several rounds of heartbeats.
	staysFull := func(what string) {
		t.Helper()
		for began := time.Now(); time.Since(began) < 5*heartbeatInterval; <-time.After(10 * time.Millisecond) {
			if err := write(ctx, "b"); err == nil {
				t.Errorf("a write was accepted after %s", what)
				return
			}
		}
	}
	staysFull("the quota was reached")
	_, err := c.Keyspaces.Alter(ctx, &almanacv1.KeyspacesAlterRequest{Name: "q", SplitAt: [][]byte{[]byte("m")}})
	wantReason(t, "splitting", err, "")
	staysFull("a split")
	for _, protocol := range []string{"chain", "raft"} {
		// The ranges have no leader for a moment, and queue the writes that arrive then.
		var writer sync.WaitGroup
		writer.Go(func() { staysFull("a change of protocol") })
		poll.Until(t, 20*time.Second, "a change of protocol", func(ctx context.Context) error {
			_, err := c.Keyspaces.Alter(ctx, &almanacv1.KeyspacesAlterRequest{Name: "q", Protocol: &protocol})
			return err
		})
		writer.Wait()
	}

	_, err = c.Update(ctx, func(tx *client.Tx) error {
		return errors.Join(tx.Put([]byte("other"), nil), tx.WithKeyspace("q").Put([]byte("b"), nil))
	})
	wantReason(t, "a transaction over two keyspaces", err, client.ReasonQuotaExceeded)
	if kv, err := c.KV.Get(ctx, []byte("other")); kv != nil || err != nil {
		t.Errorf("the transaction has left %v, %v", kv, err)
	}
	_, err = pb.NewKVClient(c.Conn()).Put(inKeyspace(ctx, "q"), &pb.PutRequest{Key: []byte("b")})
	if rpctypes.Error(err) != rpctypes.ErrNoSpace {
		t.Errorf("etcd's API returns %v", err)
	}
	poll.Until(t, 20*time.Second, "the usage to be reported", func(ctx context.Context) error {
		k, err := c.Keyspaces.Describe(ctx, "q")
		status, _ := c.Cluster.Status(ctx)
		if err != nil || k.QuotaBytes != 1500 || k.LiveBytes < 2000 || k.LiveBytes > 2100 ||
			!strings.Contains(fmt.Sprint(status.GetProblems()), `keyspace "q" uses 13`) {
			return fmt.Errorf("got %v, %v, and the problems %q", k, err, status.GetProblems())
		}
		return nil
	})

	stop(nodes[slices.IndexFunc(nodes, func(n *Node) bool { return memberOf(n).store.Replica(base.SystemRange).IsLeader })])
	staysFull("a change of the placement leader")
	poll.Until(t, 20*time.Second, "a delete to free the quota", func(ctx context.Context) error {
		_, err := q.Delete(ctx, client.Key([]byte("z")))
		return errors.Join(err, write(ctx, "a"))
	})
}
