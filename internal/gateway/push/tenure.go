package push

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// tenure is a period in which this node leads a topic's first partition. It works like a fencing
// token: a sender reads its group's settings after its tenure has begun, and confirms the tenure
// before each request. Only the current leader can therefore push, and Pusher.Await need not reach
// a former leader, which may be cut off from the cluster.
type tenure struct {
	first base.RangeID // the range of the first partition
	term  uint64
}

// confirmTimeout limits how long a request waits for the confirmation of its sender's tenure.
const confirmTimeout = 5 * time.Second

// noKeys is a span without data, so that a read of it does not interfere with any write.
var noKeys = []base.Span{base.PointSpan([]byte{0})}

// confirmLeader passes the current term to `done` if this node leads a range, as proven by its
// leader lease or by a quorum. The callback must not block.
func (p *Pusher) confirmLeader(r base.RangeID, done func(term uint64, err error)) {
	// Only the leader admits a read at a timestamp, and the earliest timestamp needs no oracle.
	p.opts.Store.Submit(r, &replica.ReadIndex{
		At: 1, Spans: noKeys, Until: p.opts.Store.Clock().Mono().Add(confirmTimeout),
		Done: func(reply wire.ReadIndexReply, err error) { done(reply.Mark.Term, err) },
	})
}

// confirm returns an error unless a tenure is known to continue.
func (p *Pusher) confirm(ctx context.Context, t tenure) error {
	result := make(chan error, 1)
	p.confirmLeader(t.first, func(term uint64, err error) {
		if err == nil && term != t.term {
			err = fault.NotLeaderOf(t.first, 0)
		}
		result <- err
	})
	select {
	case err := <-result:
		return err
	case <-ctx.Done():
		return ctx.Err()
	}
}
