package router

import (
	"context"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// Jobs asks the leader of one range for a page of a group's running or retrying events. It fails
// with WrongRange if the requested partitions are in several ranges.
func (r *Router) Jobs(ctx context.Context, req *wire.JobsRequest) (page wire.Jobs, err error) {
	err = r.askLeader(ctx, req.Span(), wire.MethodJobs, wire.Encode(command.JobsLevel, req),
		func(b []byte) error { return wire.Decode(b, &page) })
	return page, err
}

// AwaitJobs waits until the leader of one range hints that a job of req.Records may have ended, or
// until ctx ends. It occupies no slot of the range's admission control.
func (r *Router) AwaitJobs(ctx context.Context, req *wire.EventRead) error {
	ctx, cancel := r.WithTimeout(ctx)
	defer cancel()
	body := req.Append(nil)
	q := &Request{Span: req.Span()}
	q.Task = Attempt(func(q *Request) {
		timeout := replica.AwaitPeriod + r.opts.Attempt
		q.call(q.Leader(), wire.MethodAwaitJobs, q.route.Desc.Range, body, timeout, func(_ []byte, err error) {
			q.step(func() { q.handleError(err) })
		})
	})
	return r.Do(ctx, q)
}
