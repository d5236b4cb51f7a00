package almanactest_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

var (
	syncUser      = client.NewTask[int, int](mail, "sync", client.TaskOptions{Backoff: time.Hour})
	replacingUser = client.EnqueueOptions{ID: "user-17", Replace: true}
)

// syncs runs syncUser with several slots. The test ends each attempt with the function that it
// sends to `finish`.
type syncs struct {
	*workflows
	started chan int
	finish  chan func(context.Context) error
}

func startSyncs(t *testing.T) *syncs {
	return &syncs{startWorkflows(t), make(chan int, 99), make(chan func(context.Context) error)}
}

func (s *syncs) work() {
	handler := syncUser.Handler(func(ctx context.Context, n int) (int, error) {
		s.started <- n
		select {
		case finish := <-s.finish:
			return n, finish(ctx)
		case <-ctx.Done():
			s.log(fmt.Sprint("aborted-", n))
			return 0, ctx.Err()
		}
	})
	options := client.ServeOptions{Concurrency: 5, StopTimeout: time.Millisecond}
	background(s.t, func(ctx context.Context) error { return s.c.Serve(ctx, options, handler, doubler) })
}

func (s *syncs) change(n int) client.Handle[int] { return s.enqueue(syncUser.Using(replacingUser), n) }

func (s *syncs) wantStart(want int) {
	s.t.Helper()
	select {
	case n := <-s.started:
		equal(s.t, n, want)
	case <-s.ctx.Done():
		s.t.Fatalf("job %d has not started", want)
	}
}

// wantNoStart lets other jobs pass through all partitions first.
func (s *syncs) wantNoStart() {
	s.t.Helper()
	for n := range 30 {
		s.wantResult(s.enqueue(double, n), 2*n)
	}
	equal(s.t, len(s.started), 0)
}

func succeed(context.Context) error { return nil }

func fail(context.Context) error { return errBroken }

func charge(ctx context.Context) error { return errorOf(client.Step(ctx, "charge", constant(1))) }

func TestReplacedJobThatIsReadyNeverRuns(t *testing.T) {
	s := startSyncs(t)
	first := s.change(1)
	s.change(2)
	s.change(3)
	ready := &almanacv1.JobSelector{States: []almanacv1.JobState{almanacv1.JobState_JOB_STATE_READY}}
	request := &almanacv1.JobsListRequest{Topic: "mail", Group: client.QueueGroup, Selector: ready}
	equal(t, len(must(s.c.Jobs.Page(s.ctx, request))(t).Jobs), 1)
	s.work()
	s.wantStart(3)
	s.finish <- succeed
	s.wantResult(first, 3)
	s.wantNoStart()
}

func TestReplacedJobInBackoffNeverRunsAgain(t *testing.T) {
	s := startSyncs(t)
	s.work()
	first := s.change(1)
	s.wantStart(1)
	s.finish <- fail
	s.await(first, almanacv1.JobStatus_JOB_STATUS_BACKOFF)
	s.change(2)
	s.wantStart(2)
	s.finish <- succeed
	s.wantResult(first, 2)
	s.Advance(2 * time.Hour)
	s.wantNoStart()
}

func TestReplacedJobFinishesItsAttemptBeforeTheNewestStarts(t *testing.T) {
	for name, end := range map[string]func(context.Context) error{
		"success": succeed,
		"step":    charge,
		"failure": fail,
		"snooze":  func(context.Context) error { return client.Snooze(time.Hour) },
		"give up": func(context.Context) error { return client.GiveUp(errBroken) },
	} {
		t.Run(name, func(t *testing.T) {
			s := startSyncs(t)
			s.work()
			first := s.change(1)
			s.wantStart(1)
			for n := 2; n <= 50; n++ {
				s.change(n)
			}
			s.wantNoStart()
			s.finish <- end
			s.wantStart(50)
			s.finish <- succeed
			s.wantResult(first, 50)
			s.Advance(2 * time.Hour)
			s.wantNoStart()
			s.wantEffects("")
			s.wantWarnings()
		})
	}
}

func TestReplacedTaskWithAStepKeepsItsRetries(t *testing.T) {
	s := startSyncs(t)
	s.work()
	first := s.change(1)
	s.wantStart(1)
	s.finish <- func(ctx context.Context) error {
		equal(t, charge(ctx), nil)
		return errBroken
	}
	s.await(first, almanacv1.JobStatus_JOB_STATUS_BACKOFF)
	s.change(2)
	s.wantNoStart()
	s.Advance(2 * time.Hour)
	s.wantStart(1)
	s.finish <- succeed
	s.wantStart(2)
	s.finish <- succeed
	s.wantResult(first, 2)
}

func TestReplacementsInATransaction(t *testing.T) {
	s := startSyncs(t)
	s.work()
	first := s.change(1)
	s.wantStart(1)
	for n := 2; n <= 4; n += 2 {
		must(s.c.Update(s.ctx, func(tx *client.Tx) error {
			o := replacingUser
			o.Tx = tx
			s.enqueue(syncUser.Using(o), n)
			s.enqueue(syncUser.Using(o), n+1)
			return nil
		}))(t)
	}
	s.wantNoStart()
	s.finish <- fail
	s.wantStart(5)
	s.finish <- succeed
	s.wantResult(first, 5)
}

func TestReplacementOfAnotherTaskIsRefused(t *testing.T) {
	s := startSyncs(t)
	_, err := s.c.Update(s.ctx, func(tx *client.Tx) error {
		o := replacingUser
		o.Tx = tx
		s.enqueue(syncUser.Using(o), 1)
		return errorOf(double.Using(o).Enqueue(s.ctx, s.c, 2))
	})
	wantError(t, err, "another task")

	s.change(1)
	s.Advance(8 * day) // This passes the deduplication window.
	wantError(t, errorOf(double.Using(replacingUser).Enqueue(s.ctx, s.c, 2)), "another task")
}

func TestCancelEndsTheJobsThatItsJobHasReplaced(t *testing.T) {
	s := startSyncs(t)
	s.work()
	first := s.change(1)
	s.wantStart(1)
	s.finish <- func(ctx context.Context) error {
		equal(t, charge(ctx), nil)
		return errBroken
	}
	s.await(first, almanacv1.JobStatus_JOB_STATUS_BACKOFF)
	must(s.change(2).Cancel(s.ctx))(t)
	s.Advance(2 * time.Hour)
	s.wantNoStart()
}

func TestJobWaitsForTheAttemptOfACancelledOne(t *testing.T) {
	unique := client.EnqueueOptions{ID: replacingUser.ID, Unique: client.UniqueWhileUnfinished}
	for name, c := range map[string]struct {
		options   client.EnqueueOptions
		successor bool
		end       func(context.Context) error
	}{
		"replace":           {replacingUser, false, succeed},
		"waiting successor": {replacingUser, true, fail},
		"unique":            {unique, false, charge},
		"plain":             {client.EnqueueOptions{ID: replacingUser.ID}, false, succeed},
	} {
		t.Run(name, func(t *testing.T) {
			s := startSyncs(t)
			s.work()
			newest := s.enqueue(syncUser.Using(c.options), 1)
			s.wantStart(1)
			if c.successor {
				newest = s.change(2)
			}
			must(newest.Cancel(s.ctx))(t)
			newest = s.enqueue(syncUser.Using(c.options), 3)
			s.wantNoStart()
			s.finish <- c.end
			s.wantStart(3)
			s.finish <- succeed
			s.wantResult(newest, 3)
		})
	}
}
