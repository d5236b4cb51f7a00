package client

import (
	"bytes"
	"context"
	"iter"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// ReplayOptions say which events that are due come again, and how fast.
type ReplayOptions struct {
	Filter    EventFilter // its Due and All are not used
	Partition *uint32     // only this one; nil: all
	From      Position    // of Partition: the first event
	Count     int         // most events; 0: all
	Speed     float64     // times as fast as the events fell due; 0: as fast as possible
	// Follow goes on with what falls due until ctx ends. Without Token, From and Filter.From it
	// begins with the present. It goes with neither Speed nor Filter.To.
	Follow bool
	// Token is where the replay begins, if it is set and not empty. The replay keeps there where it
	// is, so that another one can go on with the same options. It is empty after the last event.
	Token *[]byte
	// Gone is called if the replay begins where the topic's retention has deleted events, before
	// the first event comes, with the due time of the last that is gone; may be nil.
	Gone func(time.Time)
}

// notifyGone calls Gone, once.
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

// Replay returns events of a topic that were due when it began, in the order of their due times.
// Cancelled ones do not come again. It holds only a few events in memory. If a node fails, the
// replay goes on at another one. If it ends early, its last pair has the error. Without a deadline
// in ctx it may take any time.
func (e *Events) Replay(ctx context.Context, topic string, o ReplayOptions) iter.Seq2[StoredEvent, error] {
	filter := proto.CloneOf(o.proto(topic).GetFilter())
	return func(yield func(StoredEvent, error) bool) {
		r := o.proto(topic)
		r.Filter = filter
		if e := checkText(r); e != nil {
			yield(StoredEvent{}, e)
			return
		}
		failed := e.c.resume(ctx, idempotent, func(s *server) (bool, *Error) {
			further, e := s.replay(ctx, r, o.notifyGone, yield)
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

// replay makes one attempt, and changes r to what is left.
func (s *server) replay(
	ctx context.Context, r *almanacv1.EventsReplayRequest, gone func(int64), yield func(StoredEvent, error) bool,
) (found bool, e *Error) {
	left := false // in the middle of a piece: another replay begins with the whole piece
	take := func(e StoredEvent, err error) bool {
		left = !yield(e, err)
		return !left
	}
	return streamed(ctx, almanacv1.NewEventsClient(s.conn).Replay, r, func(piece *almanacv1.EventsReplayResponse) bool {
		gone(piece.GetGoneMs())
		more := yieldEvents(piece.GetEvents(), &r.Count, take)
		if !left {
			r.Token = piece.GetToken()
		}
		return more && len(r.Token) > 0
	})
}

// Replay has a group get events again that were due when it began, whatever became of them, and at
// most rate in a second if that is above 0. It waits while the group has too many events to try
// again. It calls progress with the number so far. If a node fails, it goes on at another one; then
// the group may get some of the events once more.
func (g *Groups) Replay(
	ctx context.Context, topic, group string, o ReplayOptions, rate int, progress func(done uint64),
) error {
	r := o.proto(topic)
	r.Group, r.Rate = group, uint32(max(rate, 0))
	if e := checkText(r); e != nil {
		return e
	}
	return g.c.resumeWithProgress(ctx, progress, func(s *server, report func(uint64)) *Error {
		_, e := streamed(ctx, almanacv1.NewEventsClient(s.conn).Replay, r,
			func(piece *almanacv1.EventsReplayResponse) bool {
				o.notifyGone(piece.GetGoneMs())
				r.Token = piece.GetToken()
				if o.Token != nil {
					*o.Token = bytes.Clone(r.Token)
				}
				report(piece.GetDone())
				return len(r.Token) > 0
			})
		return e
	})
}
