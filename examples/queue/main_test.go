package main

import (
	"testing"

	"github.com/almanacdb/almanac/almanactest"
	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

func TestAFailingTaskIsRetriedAndThenDeadLettered(t *testing.T) {
	t.Parallel()
	s, ctx := almanactest.Start(t), t.Context()
	c := s.Client()
	job, err := invoice.Enqueue(ctx, c, 17)
	if err != nil {
		t.Fatal(err)
	}
	stopped := make(chan error)
	go func() { stopped <- c.Serve(ctx, client.ServeOptions{}, invoice.Handler(sendInvoice)) }()
	t.Cleanup(func() { <-stopped })
	for _, want := range []almanacv1.JobStatus{almanacv1.JobStatus_JOB_STATUS_BACKOFF, almanacv1.JobStatus_JOB_STATUS_DEAD} {
		if got := s.AdvanceJob(job.Queue(), client.QueueGroup, job.Event()).Status; got != want {
			t.Fatalf("the job has %v, want %v", got, want)
		}
	}
}
