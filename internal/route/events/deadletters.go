package events

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// DeadLetterSelection selects dead letters of a group. A dead letter must match all fields that are
// set.
type DeadLetterSelection struct {
	Topic, Group string
	Partition    *base.Partition
	Number       *uint64 // the dead letter's number within its partition
	BeforeMS     int64   // selects dead letters created before this time, in Unix ms; 0 means any time
	Error        *string // matches dead letters whose last failure had exactly this error message
}

// DeadLetters lists the selected dead letters, ordered by partition and number. It passes them in
// batches to the callback `found`. If `limit` is positive, it stops after that many dead letters.
func (g Groups) DeadLetters(
	ctx context.Context, s *DeadLetterSelection, limit int, found func(base.Partition, []timeline.DeadLetter) error,
) error {
	s, _, err := g.boundToPresent(ctx, s)
	if err != nil {
		return err
	}
	return g.eachLetters(ctx, s, limit, func(p base.PartitionID, _ base.GroupID, letters []timeline.DeadLetter) error {
		return found(p.Partition, letters)
	})
}

// boundToPresent returns a copy of s with a cutoff time, so that it selects only dead letters that
// already exist. An operation on the copy terminates even if new dead letters keep arriving.
//
// The cutoff lies slightly in the future. A dead letter gets its time from the range's replicated
// clock, which can be ahead of the timestamp oracle. The second result is a duration. After it has
// passed, all new dead letters are later than the cutoff.
func (g Groups) boundToPresent(
	ctx context.Context, s *DeadLetterSelection,
) (_ *DeadLetterSelection, after time.Duration, err error) {
	now, err := g.router.FreshTimestamp(ctx)
	if err != nil {
		return nil, 0, err
	}
	own := *s
	if end := now.Millis() + replica.MaxLeadMS + 1; own.BeforeMS == 0 || end < own.BeforeMS {
		own.BeforeMS = end
	}
	return &own, (replica.MaxLeadMS + 2) * time.Millisecond, nil
}

func (g Groups) eachLetters(
	ctx context.Context, s *DeadLetterSelection, limit int,
	found func(base.PartitionID, base.GroupID, []timeline.DeadLetter) error,
) error {
	return g.onTopic(ctx, s.Topic, func(t *catalogue.Topic) error {
		group, err := g.group(ctx, t, s.Group)
		if err != nil {
			return err
		}
		whole, err := partOf(t, s.Partition)
		if err != nil {
			return err
		}
		left := limit
		for p := whole.from; p < whole.to && (limit == 0 || left > 0); p++ {
			n, err := g.lettersOf(ctx, s, base.PartitionID{Topic: t.ID, Partition: p}, group.ID, left, found)
			if err != nil {
				return err
			}
			left -= n
		}
		return nil
	})
}

// lettersOf finds the dead letters in one partition that match s, and passes them to the callback
// `found`. It returns how many matched.
func (g Groups) lettersOf(
	ctx context.Context, s *DeadLetterSelection, p base.PartitionID, group base.GroupID, limit int,
	found func(base.PartitionID, base.GroupID, []timeline.DeadLetter) error,
) (n int, err error) {
	req := wire.DeadLetters{Group: group}
	selector := Selector{Error: s.Error}
	if s.Error == nil {
		req.Limit = min(limit, timeline.MaxPageEvents)
	}
	if s.Number != nil {
		req.From, req.Limit = *s.Number, 1
	}
	for {
		reply, err := g.router.ReadEvents(ctx,
			&wire.EventRead{Topic: p.Topic, From: p.Partition, To: p.Partition + 1, DeadLetters: &req})
		if err != nil {
			return n, err
		}
		var letters []timeline.DeadLetter
		for _, d := range reply.DeadLetters.DeadLetters {
			if d.DiedMS >= s.BeforeMS { // all following dead letters are too new as well
				reply.DeadLetters.Next = 0
				break
			}
			job := deadJob(p.Partition, &d)
			if (s.Number == nil || d.Number == *s.Number) && selector.matches(&job) {
				letters = append(letters, d)
			}
		}
		if limit > 0 {
			letters = letters[:min(len(letters), limit-n)]
		}
		if n += len(letters); len(letters) > 0 {
			if err := found(p, group, letters); err != nil {
				return n, err
			}
		}
		if req.From = reply.DeadLetters.Next; req.From == 0 || s.Number != nil || limit > 0 && n >= limit {
			return n, nil
		}
	}
}

// Redrive delivers the selected dead letters to the group again. If `rate` is positive, it limits
// the events per second. The callback `progress` receives the number of events redriven so far. If
// an event is dead-lettered again during the call, Redrive does not redrive it a second time.
func (g Groups) Redrive(ctx context.Context, s *DeadLetterSelection, rate int, progress func(done uint64) error) error {
	return g.changeLetters(ctx, s, true, rate, progress)
}

// Purge deletes the selected dead letters, except those that are created after the call starts. It
// reports the number deleted so far to the callback `progress`.
func (g Groups) Purge(ctx context.Context, s *DeadLetterSelection, progress func(done uint64) error) error {
	return g.changeLetters(ctx, s, false, 0, progress)
}

func (g Groups) changeLetters(
	ctx context.Context, s *DeadLetterSelection, redrive bool, rate int, progress func(done uint64) error,
) error {
	s, after, err := g.boundToPresent(ctx, s)
	if err == nil {
		err = sleep(ctx, after)
	}
	if err != nil {
		return err
	}
	o := deadLetterProposer{Groups: g, rate: rate, progress: progress}
	return g.eachLetters(ctx, s, 0, func(p base.PartitionID, group base.GroupID, letters []timeline.DeadLetter) error {
		l := timeline.DeadLetterOp{Partition: p, Group: group, Redrive: redrive}
		for _, d := range letters {
			l.Numbers = append(l.Numbers, d.Number)
		}
		return o.propose(ctx, l)
	})
}

// Progress combines a group's replicated status in a partition with the leader's delivery status.
type Progress struct {
	timeline.GroupStatus
	Dispatch wire.DeliveryStatus // read separately, so it may be slightly newer than GroupStatus
}

// Describe returns a group and its progress in each partition.
func (g Groups) Describe(ctx context.Context, topic, name string) (group catalogue.Group, parts []Progress, err error) {
	err = g.onTopic(ctx, topic, func(t *catalogue.Topic) error {
		if group, err = g.group(ctx, t, name); err != nil {
			return err
		}
		if parts, err = g.progress(ctx, t, group.ID); err != nil || len(parts) == int(t.Partitions) {
			return err
		}
		if err := g.RestoreCursors(ctx, t, group); err != nil {
			return err
		}
		parts, err = g.progress(ctx, t, group.ID)
		return err
	})
	return group, parts, err
}

// progress returns the progress of a group in each partition. It omits partitions in which the
// group has no cursor.
func (g Groups) progress(ctx context.Context, t *catalogue.Topic, group base.GroupID) (parts []Progress, err error) {
	var mu sync.Mutex
	err = g.eachPart(ctx, t, wholeTopic(t), func(p part) error {
		req := &wire.EventRead{Topic: t.ID, From: p.from, To: p.to, Status: group}
		reply, err := g.router.ReadEvents(ctx, req)
		if err != nil {
			return err
		}
		members, err := g.router.DeliveryStatuses(ctx, req)
		if err != nil {
			return err
		}
		mu.Lock()
		defer mu.Unlock()
		for _, s := range reply.Status {
			parts = append(parts, Progress{s, members.Partitions[s.Partition-p.from]})
		}
		return nil
	})
	slices.SortFunc(parts, func(a, b Progress) int { return cmp.Compare(a.Partition, b.Partition) })
	return parts, err
}
