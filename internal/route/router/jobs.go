package router

import (
	"context"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Jobs asks the leader of one range for a page of a group's running or retrying events. It fails
// with WrongRange if the requested partitions are in several ranges.
func (r *Router) Jobs(ctx context.Context, req *wire.JobsRequest) (page wire.Jobs, err error) {
	err = r.askLeader(ctx, req.Span(), wire.MethodJobs, wire.Encode(command.JobsLevel, req),
		func(b []byte) error { return wire.Decode(b, &page) })
	return page, err
}

// WatchJobs waits until the leader of one range hints that some jobs may have ended, but at most
// for replica.AwaitPeriod. It occupies no slot of the range's admission control. Below
// command.EndedJobsLevel, the response names no jobs, and closes the watch.
func (r *Router) WatchJobs(ctx context.Context, req *wire.WatchJobs) (ended wire.EndedJobs, err error) {
	if r.store.Level() < command.EndedJobsLevel {
		old := wire.EventRead{
			Topic: req.Topic, From: req.From, To: req.To,
			Records: &timeline.RecordQuery{Group: req.Group, Jobs: req.Jobs},
		}
		_, err := r.awaitHint(ctx, req.Span(), wire.MethodAwaitJobs, old.Append(nil))
		return ended, err
	}
	reply, err := r.awaitHint(ctx, req.Span(), wire.MethodWatchJobs, req.Append(nil))
	if err == nil {
		err = ended.Decode(reply)
	}
	return ended, err
}

func (r *Router) awaitHint(ctx context.Context, span base.Span, method wire.Method, body []byte) ([]byte, error) {
	var reply []byte
	q := &Request{Span: span}
	q.Task = Attempt(func(q *Request) {
		timeout := replica.AwaitPeriod + r.opts.Attempt
		q.call(q.Leader(), method, q.route.Desc.Range, body, timeout, func(b []byte, err error) {
			q.step(func() {
				reply = b
				q.handleError(err)
			})
		})
	})
	err := r.do(ctx, q)
	return reply, err
}
