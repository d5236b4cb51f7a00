package grpcapi

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// deadLettersServer is the DeadLetters service.
type deadLettersServer struct {
	almanacv1.UnsafeDeadLettersServer
	*errorEncoder
	groups   Groups
	memory   *admission.MemoryLimiter
	stopping context.Context
}

// List implements almanacv1.DeadLettersServer.
func (s *deadLettersServer) List(r *almanacv1.DeadLettersListRequest, stream almanacv1.DeadLetters_ListServer) error {
	admitted := s.memory.Begin()
	defer admitted.Leave()
	// Reserve memory for one page of dead letters, and for the response message that is built from
	// it.
	if err := admitted.Hold(3 * timeline.MaxPageBytes); err != nil {
		return s.status(err)
	}
	return s.withSelection(stream.Context(), r.Select, func(ctx context.Context, l *events.DeadLetterSelection) error {
		return s.groups.DeadLetters(ctx, l, int(r.Limit), func(p base.Partition, letters []timeline.DeadLetter) error {
			resp := &almanacv1.DeadLettersListResponse{}
			for i := range letters {
				d := deadLetterMessage(p, &letters[i])
				if limit := int(r.PayloadBytes); limit > 0 && len(d.Event.Payload) > limit {
					d.Event.Payload = d.Event.Payload[:limit]
				}
				resp.Letters = append(resp.Letters, d)
			}
			return stream.Send(resp)
		})
	})
}

// Get implements almanacv1.DeadLettersServer.
func (s *deadLettersServer) Get(
	ctx context.Context, r *almanacv1.DeadLettersGetRequest,
) (*almanacv1.DeadLettersGetResponse, error) {
	resp := &almanacv1.DeadLettersGetResponse{}
	err := s.withSelection(ctx, r.Select, func(ctx context.Context, l *events.DeadLetterSelection) error {
		if l.Number == nil {
			return fault.New(fault.Invalid, "the request specifies no dead letter").
				WithRemedy("set the dead letter's partition and number")
		}
		err := s.groups.DeadLetters(ctx, l, 1, func(p base.Partition, letters []timeline.DeadLetter) error {
			resp.Letter = deadLetterMessage(p, &letters[0])
			return nil
		})
		if err == nil && resp.Letter == nil {
			err = fault.New(fault.NotFound, "group %q has no dead letter %d in partition %d",
				l.Group, *l.Number, *l.Partition)
		}
		return err
	})
	return resp, err
}

// Redrive implements almanacv1.DeadLettersServer.
func (s *deadLettersServer) Redrive(
	r *almanacv1.DeadLettersRedriveRequest, stream almanacv1.DeadLetters_RedriveServer,
) error {
	return s.withSelection(stream.Context(), r.Select, func(ctx context.Context, l *events.DeadLetterSelection) error {
		progress := func(done uint64) error { return stream.Send(&almanacv1.DeadLettersRedriveResponse{Done: done}) }
		if r.DryRun {
			return s.countLetters(ctx, l, progress)
		}
		return s.groups.Redrive(ctx, l, int(r.Rate), progress)
	})
}

// Purge implements almanacv1.DeadLettersServer.
func (s *deadLettersServer) Purge(
	r *almanacv1.DeadLettersPurgeRequest, stream almanacv1.DeadLetters_PurgeServer,
) error {
	return s.withSelection(stream.Context(), r.Select, func(ctx context.Context, l *events.DeadLetterSelection) error {
		progress := func(done uint64) error { return stream.Send(&almanacv1.DeadLettersPurgeResponse{Done: done}) }
		if r.DryRun {
			return s.countLetters(ctx, l, progress)
		}
		return s.groups.Purge(ctx, l, progress)
	})
}

// countLetters implements a dry run of Redrive or Purge. It counts the selected dead letters. Like
// the real operation, it reports the running total to the progress callback.
func (s *deadLettersServer) countLetters(
	ctx context.Context, l *events.DeadLetterSelection, progress func(uint64) error,
) error {
	n := 0
	return s.groups.DeadLetters(ctx, l, 0, func(_ base.Partition, letters []timeline.DeadLetter) error {
		n += len(letters)
		return progress(uint64(n))
	})
}

// withSelection validates the selection of dead letters in m, and passes it to the callback `do`.
// The callback's context is cancelled when the server stops.
func (s *deadLettersServer) withSelection(
	ctx context.Context, m *almanacv1.DeadLetterSelection, do func(context.Context, *events.DeadLetterSelection) error,
) error {
	if m == nil {
		m = &almanacv1.DeadLetterSelection{}
	}
	if m.Number != nil && m.Partition == nil {
		return s.status(fault.New(fault.Invalid,
			"a dead letter number requires a partition, because each partition has its own numbering").
			WithRemedy("specify the partition"))
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(s.stopping, func() { cancel(errStopping()) })()
	err := do(ctx, &events.DeadLetterSelection{
		Topic:     m.Topic,
		Group:     m.Group,
		Partition: partitionOf(m.Partition),
		Number:    m.Number,
		BeforeMS:  m.BeforeMs,
		Error:     m.Error,
	})
	if err != nil && ctx.Err() != nil {
		err = context.Cause(ctx)
	}
	return s.status(err)
}

func deadLetterMessage(p base.Partition, d *timeline.DeadLetter) *almanacv1.DeadLetter {
	return &almanacv1.DeadLetter{
		Partition:  uint32(p),
		Number:     d.Number,
		Deliveries: d.Deliveries,
		Failures:   d.Failures,
		Reason:     almanacv1.DeadReason(d.Reason),
		Error:      d.Error,
		DiedMs:     d.DiedMS,
		BlocksKey:  d.BlocksKey,
		Event:      storedEvent(&timeline.Listed{Event: d.Event, Partition: p, State: timeline.Due}),
	}
}
