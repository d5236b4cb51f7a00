package almanactest_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestResultReportsWhyThereIsNone(t *testing.T) {
	j := startJobs(t)
	j.work(1, func(_ context.Context, e *client.Event) (string, error) {
		if e.MessageID == "dead" {
			return "", client.GiveUp(errors.New("broken"))
		}
		return strings.Repeat("x", 256<<10), nil
	})
	j.publish("dead", "large")
	wantJobError(t, errorOf(j.result("dead")), dead)
	wantError(t, errorOf(j.result("dead")), "broken")
	wantJobError(t, errorOf(j.result("missing")), almanacv1.JobStatus_JOB_STATUS_UNKNOWN)
	wantError(t, errors.New(j.awaitStatus("large", dead).Error), "256 KiB")

	must(j.c.Events.Publish(j.ctx, "jobs", client.NewEvent{MessageID: "later", Delay: time.Hour}))(t)
	short, cancel := context.WithTimeout(j.ctx, 10*time.Millisecond)
	defer cancel()
	_, err := client.Result[string](short, j.c, "jobs", "run", byID("later"))
	equal(t, errors.Is(err, context.DeadlineExceeded), true)

	other := connect(t, j.Server, client.Options{})
	time.AfterFunc(10*time.Millisecond, func() { _ = other.Close() })
	_, err = client.Result[string](j.ctx, other, "jobs", "run", byID("later"))
	equal(t, client.ReasonOf(err), client.ReasonClosed)
}

// awaitStream calls `sent` with the request of AwaitAll.
type awaitStream struct {
	grpc.ClientStream
	sent func(request any)
}

func (s awaitStream) SendMsg(m any) error {
	s.sent(m)
	return s.ClientStream.SendMsg(m)
}

func TestResultSharesAFewPolls(t *testing.T) {
	j := startJobs(t)
	var open sync.Map
	note := func(ctx context.Context, request any) (jobs int) {
		if r, ok := request.(*almanacv1.RecordsAwaitRequest); ok {
			jobs = len(r.Events)
			open.Store(ctx, jobs)
			context.AfterFunc(ctx, func() { open.Delete(ctx) })
		}
		return jobs
	}
	streams := grpc.WithChainStreamInterceptor(func(ctx context.Context, d *grpc.StreamDesc, conn *grpc.ClientConn,
		method string, start grpc.Streamer, o ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		s, err := start(ctx, d, conn, method, o...)
		return awaitStream{s, func(request any) { note(ctx, request) }}, err
	})
	j.intercept(func(ctx context.Context, request any, send func() error) error {
		if jobs := note(ctx, request); jobs > 1 {
			t.Errorf("a unary call awaits %d jobs, and would be repeated after each result", jobs)
		}
		return send()
	}, streams)
	ids := make([]string, 1200)
	for i := range ids {
		ids[i] = fmt.Sprint(i)
	}
	j.publish(ids...)
	var callers sync.WaitGroup
	defer callers.Wait()
	for i, id := range ids {
		callers.Go(func() { j.wantResult(id, id) })
		if i == len(ids)-100 {
			callers.Go(func() { equal(t, client.ReasonOf(errorOf(j.result("\xff"))), client.ReasonInvalid) })
		}
	}
	poll.True(t, "a few polls with all jobs", func() bool {
		polls, jobs := 0, 0
		for _, n := range open.Range {
			polls++
			jobs += n.(int)
		}
		return polls <= 8+len(ids)/500 && jobs == len(ids)
	})
	for range 20 { // These would exceed the test's time if each waited for an open poll.
		wantJobError(t, errorOf(j.result("missing")), almanacv1.JobStatus_JOB_STATUS_UNKNOWN)
	}
	j.work(32, func(_ context.Context, e *client.Event) (string, error) { return e.MessageID, nil })
}

func TestResultFindsAJobThatATransactionHasJustPublished(t *testing.T) {
	j := startJobs(t)
	j.work(1, func(context.Context, *client.Event) (string, error) { return "done", nil })
	for i := range 30 {
		must(j.c.Update(j.ctx, func(tx *client.Tx) error {
			tx.Put([]byte("key"), nil)
			return tx.Publish("jobs", client.NewEvent{MessageID: fmt.Sprint(i)})
		}))(t)
		j.wantResult(fmt.Sprint(i), "done")
	}
}
