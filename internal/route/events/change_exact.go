package events

import (
	"context"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// EventState is the result of StateOf.
type EventState struct {
	Position  base.Position // for a cancelled event, its last position
	Pending   bool
	Cancelled bool
	// Event is nil if a cancel has deleted the event.
	Event *timeline.Event
}

// StateOf finds an event by its original or current position, and returns nil if there is none. A
// cancel deletes a pending event, which is then known only while its message ID names it.
func (g *Gateway) StateOf(
	ctx context.Context, topic string, p base.Partition, at base.Position, messageID string,
) (state *EventState, err error) {
	err = g.onTopic(ctx, topic, func(t *catalogue.Topic) error {
		in, err := partOf(t, &p)
		if err != nil {
			return err
		}
		reply, err := g.router.ReadEvents(ctx,
			&wire.EventRead{Topic: t.ID, From: in.from, To: in.to, Find: &timeline.Ref{Position: at}})
		if err != nil {
			return err
		}
		if f := reply.Found; f != nil {
			state = &EventState{f.Position, f.State == timeline.Pending, f.Flags.Withdrawn(), &f.Event}
			return nil
		}
		matches, err := g.search(ctx, t, in, &timeline.IDQuery{IDs: []string{messageID}, Limit: maxMatches})
		if err != nil {
			return err
		}
		for _, m := range matches[0] {
			mayBeTheEvent := m.Position == at || m.Position.Seq > at.Seq // A reschedule raises the number.
			if m.Cancelled && mayBeTheEvent && (state == nil || m.Position.Seq < state.Position.Seq) {
				state = &EventState{Position: m.Position, Cancelled: true}
			}
		}
		return nil
	})
	return state, err
}

// ChangeExact moves an event to a due time, or cancels it if that is 0. It does so only if the
// event is still pending at the given position. Otherwise the result is timeline.ResultDue or
// timeline.ResultNotFound.
func (g *Gateway) ChangeExact(
	ctx context.Context, topic string, p base.Partition, at base.Position, dueMS int64,
) (c timeline.Changed, err error) {
	if err := g.router.AwaitLevel(ctx, command.CronosLevel, "conditional changes of events"); err != nil {
		return c, err
	}
	ref := Ref{Ref: timeline.Ref{Position: at}, Partition: p}
	if dueMS != 0 {
		moved, err := g.Move(ctx, base.RequestID{}, topic, &ref, timeline.Move{DueMS: dueMS, Exact: true})
		return moved.Changed, err
	}
	id, err := g.changeID(ctx, base.RequestID{})
	if err != nil {
		return c, err
	}
	results := make([]Changed, 1)
	err = g.onTopic(ctx, topic, func(t *catalogue.Topic) error {
		if _, err := ref.partition(t); err != nil {
			return err
		}
		body := &timeline.Cancel{Partition: base.PartitionID{Topic: t.ID, Partition: p}, Exact: true}
		return g.cancel(ctx, id, body, []Ref{ref}, []int{0}, results)
	})
	return results[0].Changed, err
}
