package dev

import (
	"cmp"
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/server/node"
)

const (
	// maxStops is the number of due times at which one advance may stop.
	maxStops = 100_000
	// stopTimeout limits the wait for the work that is due at one stop.
	stopTimeout = 20 * time.Second
	// quickPolls is how often a wait polls before it starts to sleep. The work at a stop usually
	// takes less time than the shortest sleep.
	quickPolls = 50
)

// The cluster's time must lie in the years 2000 to 2200.
var (
	minMS = time.Date(2000, 1, 1, 0, 0, 0, 0, time.UTC).UnixMilli()
	maxMS = time.Date(2201, 1, 1, 0, 0, 0, 0, time.UTC).UnixMilli() - 1
)

func checkRange(ms int64) error {
	if ms < minMS || ms > maxMS {
		return fault.New(fault.Invalid, "a development node accepts times from 2000 to 2200, but not %s", format(ms)).
			WithRemedy("choose a time in those years")
	}
	return nil
}

func format(ms int64) string { return time.UnixMilli(ms).UTC().Format("2006-01-02T15:04:05.000Z") }

// Clock reads and advances the cluster's time, in milliseconds since 1970.
type Clock struct {
	time      node.Time
	advancing chan struct{} // holds a value during an advance
	maxStops  int
}

func newClock() *Clock { return &Clock{advancing: make(chan struct{}, 1), maxStops: maxStops} }

// Now returns the cluster's time.
func (c *Clock) Now(ctx context.Context) (int64, error) { return c.time.Now(ctx) }

// AdvanceBy advances by a number of milliseconds, and returns the new time.
func (c *Clock) AdvanceBy(ctx context.Context, ms int64) (int64, error) {
	return c.advance(ctx, func(nowMS, _ int64) (int64, error) {
		if ms < 0 {
			return 0, backwards(nowMS)
		}
		return nowMS + min(ms, maxMS), nil
	})
}

// AdvanceTo advances to a time, and returns the new time.
func (c *Clock) AdvanceTo(ctx context.Context, ms int64) (int64, error) {
	return c.advance(ctx, func(nowMS, _ int64) (int64, error) {
		if ms < nowMS {
			return 0, backwards(nowMS)
		}
		return ms, nil
	})
}

// Next advances to the due time of the next pending event, and returns the new time.
func (c *Clock) Next(ctx context.Context) (int64, error) {
	return c.advance(ctx, func(_, eventMS int64) (int64, error) {
		if eventMS == 0 {
			return 0, fault.New(fault.NotFound, "no event is pending, so there is no next due time").
				WithRemedy("publish an event with a due time first, or advance by a duration")
		}
		return eventMS, nil
	})
}

func backwards(nowMS int64) error {
	return fault.New(fault.Invalid, "the cluster's time cannot go backwards; it is %s", format(nowMS)).
		WithRemedy("choose a later time, or restart the node with --at")
}

// advance moves from one due time to the next, until it has reached the time that `target` chooses.
func (c *Clock) advance(ctx context.Context, target func(nowMS, eventMS int64) (int64, error)) (int64, error) {
	select {
	case c.advancing <- struct{}{}:
		defer func() { <-c.advancing }()
	case <-ctx.Done():
		return 0, ctx.Err()
	}
	atMS, err := c.Now(ctx)
	if err != nil {
		return 0, err
	}
	next, err := c.stopAt(ctx, atMS)
	if err != nil {
		return 0, err
	}
	toMS, err := target(atMS, next.EventMS)
	if err := cmp.Or(err, checkRange(toMS)); err != nil {
		return 0, err
	}
	for stops := 0; atMS < toMS; stops++ {
		if stops == c.maxStops {
			return 0, fault.New(fault.TooLarge, "the advance has stopped at %d due times, and reached only %s",
				stops, format(atMS)).WithRemedy("advance again, or pause frequent schedules first")
		}
		atMS = min(toMS, cmp.Or(next.WorkMS, toMS))
		if next, err = c.stopAt(ctx, atMS); err != nil {
			return 0, err
		}
	}
	return c.Now(ctx)
}

// stopAt jumps to a time, and waits until the work that is due by then is done.
func (c *Clock) stopAt(ctx context.Context, ms int64) (next replica.Upcoming, err error) {
	if !await(ctx, func() bool {
		next, err = c.time.Jump(ctx, ms)
		return err == nil && (next.WorkMS == 0 || next.WorkMS > ms)
	}) {
		return next, cmp.Or(ctx.Err(), err, error(fault.New(fault.Deadline,
			"the advance has reached %s, but the events or schedules that are due then make no progress", format(ms)).
			WithRemedy("run `almanac cluster status`")))
	}
	return next, nil
}

// awaitReady waits until the oracle runs and all features are enabled.
func (c *Clock) awaitReady(ctx context.Context) (err error) {
	if !await(ctx, func() bool {
		_, err = c.Now(ctx)
		return err == nil && c.time.Current()
	}) {
		return cmp.Or(ctx.Err(), err, error(fault.New(fault.Deadline, "the development node did not become ready")))
	}
	return nil
}

// await reports whether a condition became true within stopTimeout.
func await(ctx context.Context, done func() bool) bool {
	for polls, began := 0, time.Now(); !done(); polls++ {
		if ctx.Err() != nil || time.Since(began) > stopTimeout {
			return false
		}
		if polls >= quickPolls {
			time.Sleep(time.Millisecond)
		}
	}
	return true
}
