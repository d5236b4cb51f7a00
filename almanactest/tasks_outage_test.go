package almanactest_test

import (
	"context"
	"net"
	"slices"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// serveThroughOutage starts a worker whose calls fail if `down` says so.
func (k *tasks) serveThroughOutage(down func(request any) bool, handlers ...client.TaskHandler) {
	k.ctx = poll.Context(k.t, time.Minute)
	fail := grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, request, response any,
		conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		if down(request) {
			return status.Error(codes.Unavailable, "the range has no quorum")
		}
		return invoke(ctx, method, request, response, conn, options...)
	})
	c := connect(k.t, k.Server, client.Options{
		DialOptions: []grpc.DialOption{fail}, RetryFor: time.Second, Warn: func(string) {},
	})
	o := client.ServeOptions{Concurrency: 1, StopTimeout: time.Millisecond}
	background(k.t, func(ctx context.Context) error { return c.Serve(ctx, o, handlers...) })
}

func TestServeContinuesWhileAResultWaits(t *testing.T) {
	k := startTasks(t)
	var runs atomic.Int32
	var refused, healed atomic.Bool
	echo := client.NewTask[int, int](mail, "echo", client.TaskOptions{})
	k.serveThroughOutage(func(request any) bool {
		r, _ := request.(*almanacv1.RecordsWriteRequest)
		isFirst := func(w *almanacv1.RecordWrite) bool { return string(w.Value) == "1" }
		if !slices.ContainsFunc(r.GetWrites(), isFirst) {
			return false
		}
		refused.Store(true)
		return !healed.Load()
	}, echo.Handler(func(_ context.Context, n int) (int, error) {
		runs.Add(1)
		return n, nil
	}))
	first := k.enqueue(echo, 1)
	poll.True(t, "the first result", refused.Load)
	k.wantResult(k.enqueue(echo, 2), 2)
	healed.Store(true)
	k.wantResult(first, 1)
	equal(t, runs.Load(), 2)
}

func TestServeStartsWhileItsCronRulesAreUnavailable(t *testing.T) {
	k := startTasks(t)
	var healed atomic.Bool
	nightly := client.NewTask[int, int](mail, "nightly", client.TaskOptions{Cron: "@yearly"})
	k.serveThroughOutage(func(request any) bool {
		_, ok := request.(*almanacv1.SchedulesGetRequest)
		return ok && !healed.Load()
	}, doubler, nightly.Handler(zero))
	k.wantResult(k.enqueue(double, 1), 2)
	healed.Store(true)
	poll.True(t, "the rule", func() bool {
		_, err := k.c.Schedules.Get(k.ctx, "mail", "task.nightly")
		return err == nil
	})
}

func TestHandleReportsATakenIDButNotAResend(t *testing.T) {
	k := startTasks(t)
	var lost atomic.Bool
	loseResponse := grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, request, response any,
		conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		err := invoke(ctx, method, request, response, conn, options...)
		if method == almanacv1.Events_Publish_FullMethodName && !lost.Swap(true) {
			return status.Error(codes.Unavailable, "the response was lost")
		}
		return err
	})
	k.c = connect(t, k.Server, client.Options{DialOptions: []grpc.DialOption{loseResponse}})
	o := client.EnqueueOptions{ID: "order-17"}
	upload := client.NewTask[[]byte, int](mail, "upload", client.TaskOptions{}).Using(o)
	first := must(upload.Enqueue(k.ctx, k.c, make([]byte, 64<<10)))(t) // A large job takes a unary call.
	equal(t, lost.Load(), true)
	equal(t, first.Duplicate(), false)
	equal(t, must(upload.Enqueue(k.ctx, k.c, nil))(t).Duplicate(), true)
	o.Replace = true
	equal(t, must(upload.Using(o).Enqueue(k.ctx, k.c, nil))(t).Duplicate(), false)
}

func TestWorkersWaitForAClusterThatIsDownAtTheirStart(t *testing.T) {
	k := startTasks(t)
	o := client.WorkOptions{SubscribeOptions: client.SubscribeOptions{Topic: "mail", Group: client.QueueGroup}}
	for _, worker := range []func(context.Context, *client.Client) error{
		func(ctx context.Context, c *client.Client) error { return c.Serve(ctx, client.ServeOptions{}, doubler) },
		func(ctx context.Context, c *client.Client) error {
			return client.WorkWithResults(ctx, c, o, func(context.Context, *client.Event) (int, error) { return 2, nil })
		},
	} {
		var warned atomic.Bool
		dialer := grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
			if !warned.Load() {
				return nil, syscall.ECONNREFUSED
			}
			return new(net.Dialer).DialContext(ctx, "tcp", address)
		})
		c := connect(t, k.Server, client.Options{
			DialOptions: []grpc.DialOption{dialer}, RetryFor: time.Millisecond, Warn: func(string) { warned.Store(true) },
		})
		h := k.enqueue(double, 1)
		stop := background(t, func(ctx context.Context) error { return worker(ctx, c) })
		k.wantResult(h, 2)
		stop()
	}
}
