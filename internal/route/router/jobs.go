package router

import (
	"context"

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
