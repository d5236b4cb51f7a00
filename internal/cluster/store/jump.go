package store

import (
	"context"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
)

// JumpOracle moves the oracle forward to the time `ms`, if this node runs it. The callback must not
// block.
func (s *Store) JumpOracle(ms int64, done func(error)) {
	s.Submit(base.SystemRange, &replica.Jump{ToMS: ms, Done: func(_ replica.Upcoming, err error) { done(err) }})
}

// Jump moves the oracle of a development node to the time `ms`, and wakes the timers of its topics'
// ranges. It returns the earliest times of all those ranges. The node's wall clock must have made
// the same jump.
func (s *Store) Jump(ctx context.Context, ms int64) (next replica.Upcoming, _ error) {
	type response struct {
		next replica.Upcoming
		err  error
	}
	responses := make(chan response, 1)
	done := func(next replica.Upcoming, err error) { responses <- response{next, err} }
	await := func() error {
		select {
		case r := <-responses:
			next.Merge(r.next)
			return r.err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	s.Submit(base.SystemRange, &replica.Jump{ToMS: ms, Done: done})
	if err := await(); err != nil {
		return next, err
	}
	// The timers go by the last timestamp that the node has fetched.
	s.oracle.FetchTimestamps(1, func(_ base.Timestamp, err error) { done(replica.Upcoming{}, err) })
	if err := await(); err != nil {
		return next, err
	}
	for _, v := range s.Replicas() {
		if v.Descriptor.Topic == 0 {
			continue
		}
		s.Submit(v.Descriptor.Range, &replica.Jump{ToMS: ms, Done: done})
		if err := await(); err != nil {
			return next, err
		}
	}
	return next, nil
}
