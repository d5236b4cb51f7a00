package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"time"

	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// refusedQueueInterval is how often a worker tries again to create a queue that was refused.
const refusedQueueInterval = 30 * time.Second

// workerGroup is a group that a worker joins.
type workerGroup struct {
	SubscribeOptions
	setUp func(context.Context) error // creates a queue; may be nil
}

// join returns the subscriptions that it has opened, also after an error. It joins each group right
// after its setup, so that a worker with too many queues fails before it has created all of them.
//
// If the cluster has no room for a new queue, the worker serves the others meanwhile.
func (w *worker) join(ctx context.Context, c *Client, groups []workerGroup) (subs []*Subscription, _ error) {
	var refusals []error
	for _, g := range groups {
		if g.Prefetch <= 0 {
			g.Prefetch = w.concurrency
		}
		g.Member = cmp.Or(g.Member, defaultWorkerName())
		switch err := g.awaitSetUp(ctx, c); {
		case ReasonOf(err) == ReasonTooLarge:
			refusals = append(refusals, err)
			subs = append(subs, g.subscribeLater(ctx, c))
			continue
		case err != nil:
			return subs, err
		}
		s, err := g.subscribe(ctx, c, len(subs) > len(refusals))
		if exceedsStreamLimit(err) {
			err = fmt.Errorf("the nodes have room for only %d of the worker's %d queues: %w",
				len(subs), len(groups), err)
		}
		if err != nil {
			return subs, err
		}
		subs = append(subs, s)
	}
	if len(refusals) == len(groups) {
		return subs, refusals[0]
	}
	for _, err := range refusals {
		c.warn(fmt.Sprintf("%v; the worker serves its other queues, and tries again later", err))
	}
	return subs, nil
}

// defaultWorkerName identifies this process to those who read a job's attempts.
func defaultWorkerName() string {
	const maxHostBytes = 100
	host, _ := os.Hostname() // Without it, the process ID is still of use.
	return fmt.Sprintf("%s:%d", truncate(host, maxHostBytes), os.Getpid())
}

func (g *workerGroup) awaitSetUp(ctx context.Context, c *Client) error {
	if g.setUp == nil {
		return nil
	}
	if err := c.awaitCluster(ctx, isDown, func() error { return g.setUp(ctx) }); err != nil {
		return fmt.Errorf("cannot set up queue %q: %w", g.Topic, err)
	}
	return nil
}

// subscribe waits for room on the nodes only if the worker holds no streams, because it could
// otherwise be waiting for itself.
func (g *workerGroup) subscribe(ctx context.Context, c *Client, holdsStreams bool) (s *Subscription, err error) {
	mayWait := func(e *Error) bool { return isDown(e) && !(holdsStreams && exceedsStreamLimit(e)) }
	err = c.awaitCluster(ctx, mayWait, func() (err error) {
		s, err = c.Events.Subscribe(ctx, g.SubscribeOptions)
		return err
	})
	return s, err
}

// subscribeLater returns a subscription that has no events until the group's setup has succeeded.
func (g *workerGroup) subscribeLater(ctx context.Context, c *Client) *Subscription {
	s := newSubscription(c, g.SubscribeOptions)
	go func() {
		defer close(s.done)
		defer s.cancel()
		for {
			select {
			case <-s.closed:
				return
			case <-time.After(refusedQueueInterval):
			}
			err := g.awaitSetUp(ctx, c)
			if err == nil {
				s.session.Run(s.life)
				return
			}
			if ctx.Err() == nil {
				c.warnOnce(err.Error())
			}
		}
	}()
	return s
}

func exceedsStreamLimit(err error) bool {
	e, ok := errors.AsType[*Error](err)
	return ok && rpcerr.IsStreamLimit(e)
}

func isDown(e *Error) bool { return retry.Transient(e) || e.Reason == ReasonUnknownOutcome }

// awaitCluster repeats a part of a worker's start for as long as `mayWait` accepts its error.
func (c *Client) awaitCluster(ctx context.Context, mayWait func(*Error) bool, start func() error) error {
	for n := 0; ; n++ {
		err := start()
		e, ok := errors.AsType[*Error](err)
		if !ok || !mayWait(e) || c.pool.Pause(ctx, n, nil) != nil {
			return err
		}
		c.warnOncePer("outage at a worker's start", fmt.Sprintf("the worker waits for the cluster: %v; %s",
			err, cmp.Or(e.Remedy, RemedyUnreachable)))
	}
}
