package almanactest_test

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

func TestJobExpiresWithoutAWorker(t *testing.T) {
	w := startWorkflows(t)
	late := w.enqueue(double.Using(client.EnqueueOptions{Expires: time.Hour}), 1)
	equal(t, w.state(late).Expired, false)
	w.Advance(2 * time.Hour)
	equal(t, w.state(late).Expired, true)
	wantExpired(t, errorOf(late.Result(w.ctx)))
}

// No worker has reached the first jobs, so they are still stored as ready.
func TestLapsedJobLeavesItsIDToANewOne(t *testing.T) {
	w := startWorkflows(t)
	enqueue := func(n int, expires time.Duration) (handles []client.Handle[int]) {
		for i := range 4 {
			options := client.EnqueueOptions{ID: fmt.Sprint(i), Expires: expires}
			if i%2 == 1 {
				options.Unique = client.UniqueWhileUnfinished
			}
			if i < 2 {
				handles = append(handles, w.enqueue(double.Using(options), n))
				continue
			}
			var h client.Handle[int]
			must(w.c.Update(w.ctx, func(tx *client.Tx) (err error) {
				options.Tx = tx
				h, err = double.Using(options).Enqueue(w.ctx, w.c, n)
				return err
			}))(t)
			handles = append(handles, h)
		}
		return handles
	}
	enqueue(1, time.Hour)
	enqueue(2, time.Hour) // These are duplicates.
	w.Advance(2 * time.Hour)
	handles := enqueue(3, time.Hour)
	w.serve(double.Handler(func(_ context.Context, n int) (int, error) {
		w.log(fmt.Sprint(n))
		return n, nil
	}))
	for _, h := range handles {
		w.wantResult(h, 3)
	}
	w.wantEffects("3 3 3 3")
	equal(t, len(w.list(mail.Jobs(client.StatusExpired))), 4)
}

func TestLapsedJobThatHasFailedLeavesItsIDToAUniqueOne(t *testing.T) {
	w := startWorkflows(t)
	unique := double.Using(client.EnqueueOptions{ID: "a", Unique: client.UniqueWhileUnfinished, Expires: time.Hour})
	first := w.enqueue(unique, 1)
	w.serve(double.Handler(func(ctx context.Context, n int) (int, error) {
		if n == 1 {
			return 0, cmp.Or(mail.Pause(ctx, w.c), client.Retry(time.Minute, errors.New("down")))
		}
		return n, nil
	}))
	w.await(first, almanacv1.JobStatus_JOB_STATUS_BACKOFF)
	w.Advance(2 * time.Hour)
	second := w.enqueue(unique, 2)
	equal(t, mail.Resume(w.ctx, w.c), nil)
	w.wantResult(second, 2)
}

func TestExpiryCountsFromADueTimeThatHasPassed(t *testing.T) {
	w := startWorkflows(t)
	options := client.EnqueueOptions{Due: time.Now().Add(-time.Hour), Expires: 2 * time.Hour}
	timely := w.enqueue(double.Using(options), 1)
	options.Expires = time.Minute
	late := []client.Handle[int]{w.enqueue(double.Using(options), 2), {}}
	must(w.c.Update(w.ctx, func(tx *client.Tx) (err error) {
		options.Tx = tx
		late[1], err = double.Using(options).Enqueue(w.ctx, w.c, 3)
		return err
	}))(t)
	w.serve(double.Handler(func(_ context.Context, n int) (int, error) { return n, nil }))
	w.wantResult(timely, 1)
	for _, h := range late {
		wantExpired(t, errorOf(h.Result(w.ctx)))
	}
}

func TestScheduleWithoutOverlapDoesNotWaitForALapsedRun(t *testing.T) {
	w := startWorkflows(t)
	w.enqueue(double, 1) // That creates the queue.
	schedules := almanacv1.NewSchedulesClient(w.c.Conn())
	for name, headers := range map[string][]*almanacv1.Header{
		"expires": {{Name: "almanac-expires-ms", Value: []byte("1000")}},
		"stays":   nil,
	} {
		must(schedules.Put(w.ctx, &almanacv1.SchedulesPutRequest{
			Topic: "mail", Name: name,
			Definition: &almanacv1.ScheduleDefinition{EveryMs: 30_000, NoOverlap: true, Headers: headers},
		}))(t)
	}
	for range 3 {
		w.Advance(30 * time.Second)
	}
	skipped := func(name string) uint64 {
		return must(schedules.Get(w.ctx, &almanacv1.SchedulesGetRequest{Topic: "mail", Name: name}))(t).Schedule.Skipped
	}
	equal(t, skipped("stays") > 0, true)
	equal(t, skipped("expires"), 0)
}
