// Command record leaves unfinished jobs in a cluster, and waiting and kept rows in an outbox. It is
// built in the source tree of a release. Its arguments are a node's address and a database's URL.
package main

import (
	"context"
	"os"
	"sync"
	"time"

	"github.com/jackc/pgx/v5"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/connector/outbox"
	"github.com/almanacdb/almanac/internal/test/golden/testdata/shop"
)

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), shop.Nap/2)
	defer cancel()
	c := must(client.Open(ctx, client.Options{Endpoints: []string{os.Args[1]}}))
	conn := must(pgx.Connect(ctx, os.Args[2]))
	must(conn.Exec(ctx, outbox.Schema))
	database := client.SQL(conn.Exec)
	viaOutbox := func(id, item string) client.Handle[string] {
		return must(shop.Pack.Using(client.EnqueueOptions{ID: id, Database: database}).Enqueue(ctx, c, item))
	}

	must(shop.Order.Using(client.EnqueueOptions{ID: "with-children"}).Enqueue(ctx, c, []string{"pen", "slow", "ink"}))
	must(shop.Order.Using(client.EnqueueOptions{ID: "after-children"}).Enqueue(ctx, c, []string{"pen"}))
	viaOutbox("awaits-signal", "costly")
	unwanted := viaOutbox("unwanted", "costly")

	running, stop := context.WithCancel(ctx)
	relay := outbox.NewRelay(must(outbox.Open(ctx, os.Args[2])), c, outbox.Options{KeepApplied: shop.Retention})
	var services sync.WaitGroup
	services.Go(func() { check(relay.Run(running)) })
	services.Go(func() { check(serve(running, c)) })
	for !atRest(ctx, c) {
		<-time.After(50 * time.Millisecond)
	}
	rentUntil(ctx, c, "sleeping", "sleep", almanacv1.JobStatus_JOB_STATUS_SNOOZED)
	receiving := rentUntil(ctx, c, "receiving", "receive", almanacv1.JobStatus_JOB_STATUS_SNOOZED)
	cancelling := rentUntil(ctx, c, "cancelling", "receive", almanacv1.JobStatus_JOB_STATUS_SNOOZED)
	rentUntil(ctx, c, "dead", "fail", almanacv1.JobStatus_JOB_STATUS_DEAD)
	rentUntil(ctx, c, "restarted", "restart", almanacv1.JobStatus_JOB_STATUS_SNOOZED)
	rentUntil(ctx, c, "rewound", "clean and fail", almanacv1.JobStatus_JOB_STATUS_DEAD)
	leaveUniqueJobs(ctx, c)
	stop()
	services.Wait()
	must(cancelling.Cancel(ctx))
	must(c.Jobs.Change(ctx, &almanacv1.JobsChangeRequest{
		Topic: "shop", Group: client.QueueGroup, Action: almanacv1.JobAction_JOB_ACTION_RETRY,
		Rewind: &almanacv1.JobRewind{
			Event: &almanacv1.EventRef{MessageId: "rewound"}, FromStep: "clean", Discard: []string{"inspect"},
		},
	}, nil))

	viaOutbox("in-outbox", "book")
	check(unwanted.CancelIn(ctx, database))
	check(receiving.SendSignalIn(ctx, database, "return", "relayed"))
}

// rentUntil starts a workflow, and waits until it has a status.
func rentUntil(
	ctx context.Context, c *client.Client, id, action string, status almanacv1.JobStatus,
) client.Handle[string] {
	handle := must(shop.Rent.Using(client.EnqueueOptions{ID: id}).Enqueue(ctx, c, action))
	awaitStatus(ctx, handle, status)
	return handle
}

func awaitStatus(ctx context.Context, handle client.Handle[string], status almanacv1.JobStatus) {
	for must(handle.Describe(ctx)).Status != status {
		<-time.After(50 * time.Millisecond)
	}
}

// leaveUniqueJobs leaves unique jobs that wait, are dead and have succeeded, and a workflow that
// its first signal has started.
func leaveUniqueJobs(ctx context.Context, c *client.Client) {
	waiting := must(shop.Rent.Using(shop.Unique("unique-waiting")).Enqueue(ctx, c, "receive"))
	dead := must(shop.Rent.Using(shop.Unique("unique-dead")).Enqueue(ctx, c, "fail"))
	ended := must(shop.Pack.Using(shop.Unique("unique-ended")).Enqueue(ctx, c, "pen"))
	signalled := must(shop.Rent.Using(client.EnqueueOptions{ID: "signalled"}).
		SignalOrStart(ctx, c, "return", "first", "receive twice"))
	awaitStatus(ctx, waiting, almanacv1.JobStatus_JOB_STATUS_SNOOZED)
	awaitStatus(ctx, dead, almanacv1.JobStatus_JOB_STATUS_DEAD)
	awaitStatus(ctx, ended, almanacv1.JobStatus_JOB_STATUS_SUCCEEDED)
	awaitStatus(ctx, signalled, almanacv1.JobStatus_JOB_STATUS_SNOOZED)
}

// atRest reports whether all eight jobs of tasks have either succeeded, or reached their last wait.
func atRest(ctx context.Context, c *client.Client) bool {
	succeeded, waits := 0, 0
	for e, err := range c.Events.List(ctx, "shop", client.EventFilter{All: true}, 0) {
		check(err)
		record := must(c.Records.Describe(ctx, &almanacv1.RecordsDescribeRequest{
			Topic: "shop", Group: client.QueueGroup, Event: &almanacv1.EventRef{MessageId: e.MessageID}, Steps: true,
		}))
		if record.Status == almanacv1.JobStatus_JOB_STATUS_SUCCEEDED {
			succeeded++
		}
		for _, step := range record.Steps {
			if step.Name == "nap" || step.Name == "approval" {
				waits++
			}
		}
	}
	return succeeded == 3 && waits == 4
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
