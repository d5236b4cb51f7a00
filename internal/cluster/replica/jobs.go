package replica

import (
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// Jobs asks a range's leader for a page of a consumer group's running or retrying events.
type Jobs struct {
	Request wire.JobsRequest
	Until   clock.Mono             // deadline; 0 means none
	Done    func(wire.Jobs, error) // called on the replica's worker goroutine; must not block
}

// Reject implements Item.
func (j *Jobs) Reject(cause error) { j.Done(wire.Jobs{}, cause) }

// Deadline implements Item.
func (j *Jobs) Deadline() clock.Mono { return j.Until }

func (j *Jobs) deliver(r *Replica, now clock.Mono) {
	l := r.leaderFor(j)
	switch {
	case l == nil:
	case l.events == nil || j.Request.From >= j.Request.To || !r.state.Descriptor.Span.Contains(j.Request.Span()):
		j.Reject(fault.New(fault.WrongRange, "cannot list jobs: range %d does not hold the requested partitions",
			r.id).OnRange(r.id))
	case l.splitting():
		r.hold(j)
	case !l.resumeDeliveries(now):
		j.Reject(r.notLeader())
	default:
		nowMS, _ := l.oracleTime(now)
		j.Done(l.events.Jobs(now, nowMS, r.opts.Engine, &j.Request))
	}
}
