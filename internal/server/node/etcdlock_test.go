package node

import (
	"bufio"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// locker calls etcd's Lock and Election services for the name "q".
type locker struct {
	*testing.T
	lockpb.LockClient
	electionpb.ElectionClient
	conn *grpc.ClientConn
}

func newLocker(t *testing.T, n *Node) *locker {
	conn, err := grpc.NewClient(n.Address(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return &locker{t, lockpb.NewLockClient(conn), electionpb.NewElectionClient(conn), conn}
}

func (l *locker) grant(ctx context.Context) int64 {
	l.Helper()
	r, err := pb.NewLeaseClient(l.conn).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 600})
	if err != nil {
		l.Fatal(err)
	}
	return r.ID
}

// hold takes the lock with a new lease, and returns the request that releases it.
func (l *locker) hold(ctx context.Context) *lockpb.UnlockRequest {
	l.Helper()
	r, err := l.Lock(ctx, &lockpb.LockRequest{Name: []byte("q"), Lease: l.grant(ctx)})
	if err != nil {
		l.Fatal(err)
	}
	return &lockpb.UnlockRequest{Key: r.Key}
}

// campaign begins a campaign with a new lease, whose result goes to `done`.
func (l *locker) campaign(ctx context.Context, value []byte, done chan<- error) {
	l.Helper()
	r := &electionpb.CampaignRequest{Name: []byte("q"), Lease: l.grant(ctx), Value: value}
	go func() {
		_, err := l.Campaign(ctx, r)
		done <- err
	}()
}

func (l *locker) awaitKeys(ctx context.Context, want int64) {
	l.Helper()
	poll.Until(l, 30*time.Second, fmt.Sprint(want, " keys"), func(context.Context) error {
		r, err := pb.NewKVClient(l.conn).Range(ctx, &pb.RangeRequest{Key: []byte("q/"), RangeEnd: []byte("q0"), CountOnly: true})
		if err == nil && r.Count != want {
			return fmt.Errorf("there are %d", r.Count)
		}
		return err
	})
}

// awaitWaiters waits until a node has this number of waiting calls, each of which has two watches.
func awaitWaiters(t *testing.T, n *Node, want int) {
	t.Helper()
	poll.Until(t, 30*time.Second, fmt.Sprint(want, " waiters"), func(context.Context) int {
		return memberOf(n).watches.WatchStats().Watches - 2*want
	})
}

func TestLockAndElectionNeedPermissionsInTheirKeyspace(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{
		"ann": {"read:hr/q/*", "write:hr/q/*"}, "reader": {"read:hr/q/*"}, "writer": {"write:hr/q/*"},
	})
	l, name := newLocker(t, s.Node), []byte("q")
	as := func(user string) context.Context { return inKeyspace(s.as(user), "hr") }
	l.hold(s.as("root")) // the lock of this name in the default keyspace is another one
	lease := l.grant(as("ann"))
	won, err := l.Campaign(as("ann"), &electionpb.CampaignRequest{Name: name, Lease: lease})
	if err != nil {
		t.Fatal(err)
	}
	failure := func(_ any, err error) error { return err }
	for _, x := range []struct {
		name, allowed string
		call          func(context.Context) error
	}{
		{"Leader", "ann reader", func(ctx context.Context) error {
			return failure(l.Leader(ctx, &electionpb.LeaderRequest{Name: name}))
		}},
		{"Observe", "ann reader", func(ctx context.Context) error {
			stream, err := l.Observe(ctx, &electionpb.LeaderRequest{Name: name})
			if err != nil {
				return err
			}
			return failure(stream.Recv())
		}},
		{"Lock", "ann", func(ctx context.Context) error {
			return failure(l.Lock(ctx, &lockpb.LockRequest{Name: name, Lease: lease}))
		}},
		{"Campaign", "ann", func(ctx context.Context) error {
			return failure(l.Campaign(ctx, &electionpb.CampaignRequest{Name: name, Lease: lease}))
		}},
		{"Proclaim", "ann", func(ctx context.Context) error {
			return failure(l.Proclaim(ctx, &electionpb.ProclaimRequest{Leader: won.Leader}))
		}},
		{"Resign", "ann", func(ctx context.Context) error {
			return failure(l.Resign(ctx, &electionpb.ResignRequest{Leader: won.Leader}))
		}},
		{"Unlock", "ann writer", func(ctx context.Context) error {
			return failure(l.Unlock(ctx, &lockpb.UnlockRequest{Key: won.Leader.Key}))
		}},
		{"Lock without a lease", "ann", func(ctx context.Context) error {
			return failure(l.Lock(ctx, &lockpb.LockRequest{Name: name}))
		}},
	} {
		wantCode(t, x.name+" in another keyspace", x.call(s.as("ann")), codes.PermissionDenied)
		for _, user := range []string{"reader", "writer", "ann"} {
			want := codes.PermissionDenied
			if strings.Contains(x.allowed, user) {
				want = codes.OK
			}
			wantCode(t, x.name+" by "+user, x.call(as(user)), want)
		}
	}
	_, err = l.Lock(as("ann"), &lockpb.LockRequest{Name: name, Lease: l.grant(as("root"))})
	wantCode(t, "Lock with another user's lease", err, codes.PermissionDenied)
	l.awaitKeys(as("root"), 1)
}

func TestRevocationEndsWaitAndObserver(t *testing.T) {
	t.Parallel()
	grants := []string{"read:default/q/*", "write:default/q/*"}
	s := startSecured(t, map[string][]string{"ann": grants})
	l := newLocker(t, s.Node)
	l.hold(s.as("root"))
	done := make(chan error, 1)
	l.campaign(s.as("ann"), nil, done)
	awaitWaiters(t, s.Node, 1)
	observer, err := l.Observe(s.as("ann"), &electionpb.LeaderRequest{Name: []byte("q")})
	if err == nil {
		_, err = observer.Recv()
	}
	wantCode(t, "the observer's first response", err, codes.OK)
	remove := func(grant string) {
		_, err := almanacv1.NewAccessClient(s.conn).
			AlterUser(s.as("root"), &almanacv1.AlterUserRequest{Name: "ann", RemoveGrants: []string{grant}})
		wantCode(t, "removing "+grant, err, codes.OK)
	}
	remove(grants[1])
	wantCode(t, "the wait", <-done, codes.PermissionDenied)
	l.awaitKeys(s.as("root"), 1)
	remove(grants[0])
	_, err = observer.Recv()
	wantCode(t, "the observer", err, codes.PermissionDenied)
}

func TestRateLimitRejectsNeitherWaitersNorReleases(t *testing.T) {
	t.Parallel()
	s := startSecured(t, map[string][]string{"ann": {"read:default/q/*", "write:default/q/*"}})
	l, root := newLocker(t, s.Node), s.as("root")
	var ahead []*lockpb.UnlockRequest
	for i := range 60 {
		key := fmt.Appendf(nil, "q/%d", i)
		_, err := pb.NewKVClient(l.conn).Put(root, &pb.PutRequest{Key: key})
		wantCode(t, "a put", err, codes.OK)
		ahead = append(ahead, &lockpb.UnlockRequest{Key: key})
	}
	done := make(chan error, 1)
	l.campaign(s.as("ann"), nil, done)
	awaitWaiters(t, s.Node, 1)
	_, err := almanacv1.NewAccessClient(s.conn).
		AlterUser(root, &almanacv1.AlterUserRequest{Name: "ann", RateRequests: new(uint64(1))})
	wantCode(t, "setting the limit", err, codes.OK)
	for i := range ahead { // from the back, so that each deletion wakes the waiter
		_, err := l.Unlock(root, ahead[len(ahead)-1-i])
		wantCode(t, "Unlock", err, codes.OK)
	}
	wantCode(t, "the wait", <-done, codes.OK)
	_, err = l.Lock(s.as("ann"), &lockpb.LockRequest{Name: []byte("q")})
	if !errors.Is(err, rpctypes.ErrGRPCRequestTooManyRequests) {
		t.Errorf("the next call, after the waiter's reads have used up the limit: %v", err)
	}
	_, err = l.Unlock(s.as("ann"), ahead[0])
	wantCode(t, "Unlock above the limit", err, codes.OK)
	_, err = l.Resign(s.as("ann"), &electionpb.ResignRequest{Leader: &electionpb.LeaderKey{Key: ahead[0].Key}})
	wantCode(t, "Resign above the limit", err, codes.OK)
}

func TestWaitersDoNotKeepTheHolderFromUnlocking(t *testing.T) {
	tier.Slow(t)
	t.Parallel()
	n, _ := startWithGateway(t, func(o *Options) { o.Memory = 2 << 30 })
	ctx := poll.Context(t, 2*time.Minute)
	lockers := []*locker{newLocker(t, n), newLocker(t, n)}
	held := lockers[0].hold(ctx)
	waiting, cancel := context.WithCancel(ctx)
	defer cancel()
	const waiters = 1024 // as many as the limit of concurrent calls on one connection
	done := make(chan error, waiters+1)
	for i := range waiters {
		lockers[i%2].campaign(waiting, make([]byte, 16<<10), done)
	}
	awaitWaiters(t, n, waiters)
	poll.True(t, "the release of the requests", func() bool { return n.memory.requests.Used() < 1<<20 })
	if used := n.memory.streams.Used(); used != waiters*32<<10 {
		t.Errorf("the waiters account for %d bytes", used)
	}

	lockers[0].campaign(ctx, nil, done)
	if err := <-done; err == nil || !strings.Contains(err.Error(), "limit per connection") {
		t.Errorf("a waiter above the limit: %v", err)
	}
	lockers[0].awaitKeys(ctx, 1+waiters)
	_, err := lockers[0].Lock(ctx, &lockpb.LockRequest{Name: []byte("free")})
	wantCode(t, "a lock that needs no wait", err, codes.OK)
	_, err = lockers[0].Unlock(ctx, held)
	wantCode(t, "Unlock", err, codes.OK)
	wantCode(t, "the first waiter", <-done, codes.OK)

	cancel()
	lockers[0].awaitKeys(ctx, 1)
	poll.True(t, "the release of the streams", func() bool { return n.memory.streams.Used() == 0 })
}

func TestShutdownEndsWaitAndWithdrawsItsKey(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	n, ctx := start(t, o), poll.Context(t, time.Minute)
	l := newLocker(t, n)
	l.hold(ctx)
	done := make(chan error, 1)
	l.campaign(ctx, nil, done)
	awaitWaiters(t, n, 1)
	stop(n)
	if err := <-done; err == nil || !strings.Contains(err.Error(), "Unavailable desc = the node is shutting down") {
		t.Errorf("the wait: %v", err)
	}
	newLocker(t, start(t, o)).awaitKeys(ctx, 1)
}

func TestWaitIsNotLoggedAsSlow(t *testing.T) {
	t.Parallel()
	var log lockedBuffer
	n, _ := startWithGateway(t, func(o *Options) {
		o.SlowRequest = time.Nanosecond
		o.Logger = slog.New(slog.NewTextHandler(&log, nil))
	})
	l, ctx := newLocker(t, n), poll.Context(t, time.Minute)
	held, err := l.Lock(ctx, &lockpb.LockRequest{Name: []byte("a")})
	wantCode(t, "Lock", err, codes.OK)
	_, err = l.Campaign(ctx, &electionpb.CampaignRequest{Name: []byte("b")})
	wantCode(t, "Campaign", err, codes.OK)
	_, err = l.Unlock(ctx, &lockpb.UnlockRequest{Key: held.GetKey()})
	wantCode(t, "Unlock", err, codes.OK)
	if text := log.String(); !strings.Contains(text, "Unlock") || strings.Contains(text, "/Campaign") ||
		strings.Contains(text, "/Lock ") {
		t.Errorf("the log is\n%s", text)
	}
}

// beginLock calls Lock for the name "q" on a connection of its own.
func (c *jsonClient) beginLock(lease int64) (disconnect func()) {
	conn, err := net.Dial("tcp", strings.TrimPrefix(c.url, "http://"))
	if err != nil {
		c.Fatal(err)
	}
	body := fmt.Sprintf(`{"name":"cQ==","lease":"%d"}`, lease)
	fmt.Fprintf(conn, "POST /v3/lock/lock HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%s", len(body), body)
	disconnect = func() { _ = conn.Close() }
	c.Cleanup(disconnect)
	return disconnect
}

func TestJSONWaitersLeaveConnectionsForTheHolder(t *testing.T) {
	t.Parallel()
	n, c := startWithGateway(t, func(o *Options) { o.Limits.Connections = 20 })
	l, ctx := newLocker(t, n), poll.Context(t, time.Minute)
	held := l.hold(ctx)
	for range 10 {
		c.beginLock(l.grant(ctx))
	}
	awaitWaiters(t, n, 10)
	for _, path := range []string{"lock/lock", "election/campaign", "election/observe"} {
		c.want("POST /v3/"+path, `{"name":"cQ=="}`, `^429 `)
	}
	c.want("POST /v3/lock/unlock", `{"key":"`+base64.StdEncoding.EncodeToString(held.Key)+`"}`, `^200 `)
	awaitWaiters(t, n, 9)
}

// In base64, cQ== is "q" and cS8x is "q/1".
func TestJSONGatewayServesLocksAndElections(t *testing.T) {
	t.Parallel()
	n, c := startWithGateway(t)
	for lease := 1; lease <= 3; lease++ {
		c.want("POST /v3/lease/grant", fmt.Sprintf(`{"ID":%d,"TTL":600}`, lease), `^200 `)
	}
	c.want("POST /v3/lock/lock", `{"name":"cQ==","lease":1}`, `^200 .*"key":"cS8x"}$`)
	l, ctx := newLocker(t, n), poll.Context(t, time.Minute)
	disconnect := c.beginLock(2)
	awaitWaiters(t, n, 1)
	disconnect()
	l.awaitKeys(ctx, 1)

	unknownLength := io.MultiReader(strings.NewReader(`{"name":"cQ=="}`))
	observer := c.open("POST /v3/election/observe", unknownLength)
	lines := bufio.NewReader(observer.Body)
	c.wantLine(lines, `"kv":{"key":"cS8x"`)
	c.want("POST /v3/lock/unlock", `{"key":"cS8x"}`, `^200 `)
	leader := c.want("POST /v3/election/campaign", `{"name":"cQ==","lease":3,"value":"YQ=="}`, `^200 .*("leader":.*)}$`)
	c.want("POST /v3/election/proclaim", `{`+leader+`,"value":"Yg=="}`, `^200 `)
	c.wantLine(lines, `"value":"YQ=="`)
	c.wantLine(lines, `"value":"Yg=="`)
	c.want("POST /v3beta/election/resign", `{`+leader+`}`, `^200 `)
	c.want("POST /v3/election/leader", `{"name":"cQ=="}`, `^500 .*"election: no leader"`)
	poll.True(t, "the release of the requests", func() bool { return n.memory.requests.Used() == 0 })
	_ = observer.Body.Close()
	poll.True(t, "the end of the observer", func() bool { return n.memory.streams.Used() == 0 })
}
