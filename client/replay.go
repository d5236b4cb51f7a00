package client

import (
	"bytes"
	"context"
	"iter"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
)

// ReplayOptions select the due events to replay, and the pace of the replay.
type ReplayOptions struct {
	Filter    EventFilter // Filter.Due and Filter.All are ignored
	Partition *uint32     // replayAttempt only this partition; nil means all
	From      Position    // where to start within the selected partition
	Count     int         // maximum number of events; 0 means no limit
	Speed     float64     // replayAttempt speed, where 1 is the original pace; 0 means as fast as possible
	// Follow makes the replay keep streaming events as they fall due, until ctx ends. With Follow,
	// the replay starts at the current time, unless Token, From or Filter.From sets another start.
	// Follow cannot be combined with Speed or Filter.To.
	Follow bool
	// Token makes the replay resumable. If it is not nil, the replay keeps storing its progress in
	// *Token. A later replay with the same options and a non-empty *Token continues from that
	// point. After the last event, *Token is empty.
	Token *[]byte
	// Gone is an optional callback that reports missing events. The replay calls it if retention
	// has already deleted the oldest of the requested events. The call happens before the first
	// event is returned. Its argument is the due time of the last deleted event.
	Gone func(time.Time)
	// Running is an optional callback of [Groups.Replay]. It receives the number of events so far
	// that were not replayed, because a member of the group is still processing them.
	Running func(events uint64)
}

// notifyGone reports deleted events to the callback o.Gone, if goneMS is positive. It never calls
// the callback twice.
func (o *ReplayOptions) notifyGone(goneMS int64) {
	if goneMS > 0 && o.Gone != nil {
		o.Gone(time.UnixMilli(goneMS))
		o.Gone = nil
	}
}

func (o *ReplayOptions) proto(topic string) *almanacv1.EventsReplayRequest {
	r := &almanacv1.EventsReplayRequest{
		Topic:     topic,
		Filter:    o.Filter.proto(),
		Partition: o.Partition,
		Count:     uint32(max(o.Count, 0)),
		Speed:     o.Speed,
		Follow:    o.Follow,
	}
	r.Filter.States = almanacv1.EventStates_EVENT_STATES_UNSPECIFIED
	if o.From != (Position{}) {
		r.Position = o.From.proto()
	}
	if o.Token != nil {
		r.Token = bytes.Clone(*o.Token)
	}
	return r
}

// Replay iterates over the events of a topic that are already due when the replay starts, in order
// of due time. Cancelled events are omitted. Replay streams the events, so only a few are in memory
// at a time. If a node fails, Replay resumes on another node. If the iteration fails, it yields the
// error and stops. Options.Timeout does not apply: only ctx limits the duration.
func (e *Events) Replay(ctx context.Context, topic string, o ReplayOptions) iter.Seq2[StoredEvent, error] {
	filter := proto.CloneOf(o.proto(topic).GetFilter())
	return func(yield func(StoredEvent, error) bool) {
		r := o.proto(topic)
		r.Filter = filter
		if e := rpcerr.CheckText(r); e != nil {
			yield(StoredEvent{}, e)
			return
		}
		failed := e.c.pool.Resume(ctx, retry.Idempotent, func(s *transport.Server) (bool, *Error) {
			further, e := replayAttempt(ctx, s, r, o.notifyGone, yield)
			if o.Token != nil {
				*o.Token = bytes.Clone(r.Token)
			}
			return further, e
		})
		if failed != nil {
			yield(StoredEvent{}, failed)
		}
	}
}

// replayAttempt makes one attempt to stream the replayed events from this server. It updates r so
// that the next attempt resumes where this one stopped.
func replayAttempt(
	ctx context.Context, s *transport.Server, r *almanacv1.EventsReplayRequest,
	gone func(int64), yield func(StoredEvent, error) bool,
) (found bool, e *Error) {
	// The variable `left` becomes true if the caller stops iterating partway through a response.
	// The continuation token then stays unchanged, so a later replay repeats that whole response.
	left := false
	take := func(e StoredEvent, err error) bool {
		left = !yield(e, err)
		return !left
	}
	open := almanacv1.NewEventsClient(s.Conn).Replay
	return transport.Streamed(ctx, open, r, func(piece *almanacv1.EventsReplayResponse) bool {
		gone(piece.GetGoneMs())
		more := yieldEvents(piece.GetEvents(), &r.Count, take)
		if !left {
			r.Token = piece.GetToken()
		}
		return more && len(r.Token) > 0
	})
}

// Replay redelivers past events to a group, even if the group has already acked them. It includes
// the events that are due when the call starts. If rate is positive, it is the maximum number of
// events per second. Replay waits while the group's retry list is full.
//
// The callback `progress` receives the number of events replayed so far. If a node fails, Replay
// resumes on another node, and the group might then receive some events twice.
func (g *Groups) Replay(
	ctx context.Context, topic, group string, o ReplayOptions, rate int, progress func(done uint64),
) error {
	r := o.proto(topic)
	r.Group, r.Rate = group, uint32(max(rate, 0))
	if e := rpcerr.CheckText(r); e != nil {
		return e
	}
	running := uint64(0)
	return g.c.resumeWithProgress(ctx, progress, func(s *transport.Server, report func(uint64)) *Error {
		before := running
		_, e := transport.Streamed(ctx, almanacv1.NewEventsClient(s.Conn).Replay, r,
			func(piece *almanacv1.EventsReplayResponse) bool {
				o.notifyGone(piece.GetGoneMs())
				r.Token = piece.GetToken()
				if o.Token != nil {
					*o.Token = bytes.Clone(r.Token)
				}
				if running = before + piece.GetRunning(); running > 0 && o.Running != nil {
					o.Running(running)
				}
				report(piece.GetDone())
				return len(r.Token) > 0
			})
		return e
	})
}

// resumeWithProgress is like Pool.Resume, but for a write that reports progress. Each attempt
// calls its `report` callback with the number of events that it has changed so far.
// resumeWithProgress adds the counts of earlier attempts, and passes the total to the `progress`
// callback.
func (c *Client) resumeWithProgress(
	ctx context.Context, progress func(done uint64), attempt func(s *transport.Server, report func(done uint64)) *Error,
) error {
	total := uint64(0)
	failed := c.pool.Resume(ctx, retry.Rerunnable, func(s *transport.Server) (bool, *Error) {
		before := total
		e := attempt(s, func(done uint64) {
			total = before + done
			if progress != nil {
				progress(total)
			}
		})
		return total > before, e
	})
	if failed != nil {
		return failed
	}
	return nil
}
