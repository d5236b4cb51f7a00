package node

import (
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func (c *cronosClient) publishReference(id string, due time.Time) *cronosdb.EventReference {
	c.Helper()
	r := c.publishAt(id, due)
	return &cronosdb.EventReference{Topic: "t", MessageId: id, PartitionId: r.PartitionId, Offset: r.Offset, Term: r.Term}
}

func (c *cronosClient) stateOf(ref *cronosdb.EventReference) *cronosdb.EventStateResponse {
	c.Helper()
	state, err := c.GetEventState(c.ctx, &cronosdb.EventStateRequest{Reference: ref})
	c.check(err)
	return state
}

// changeOf returns a request that expects the state's revision.
func changeOf(state *cronosdb.EventStateResponse, dueMS int64) *cronosdb.EventMutationRequest {
	return &cronosdb.EventMutationRequest{
		Reference: state.Reference, RequestId: "r", ScheduleTs: dueMS,
		ExpectedRevisionOffset: state.RevisionOffset, ExpectedRevisionTerm: state.RevisionTerm,
	}
}

func TestCronosReschedulesAndCancelsByRevision(t *testing.T) {
	c := startCronos(t, "")
	c.createTopic(8)
	hour := time.Now().Add(time.Hour)
	e := cronosEvent("t", "a")
	e.ScheduleTs = hour.UnixMilli()
	e.Meta = map[string]string{"partition_key": "k"}
	batch, err := c.PublishBatch(c.ctx, &cronosdb.PublishBatchRequest{Events: []*cronosdb.Event{e}, ReturnReferences: true})
	c.check(err)
	ref := batch.References[0]
	first := c.stateOf(ref)
	if ref.PartitionId != 0 || first.RevisionOffset != ref.Offset || first.RevisionTerm != ref.Term ||
		first.ScheduleTs != e.ScheduleTs || first.Canceled {
		t.Fatal(first)
	}
	var moved, cancelled *cronosdb.EventStateResponse
	for range 2 { // the second call is a retry
		moved, err = c.RescheduleEvent(c.ctx, changeOf(first, e.ScheduleTs+1))
		if c.check(err); moved.ScheduleTs != e.ScheduleTs+1 || !proto.Equal(moved, c.stateOf(ref)) {
			t.Fatal(moved)
		}
	}
	_, err = c.RescheduleEvent(c.ctx, changeOf(first, e.ScheduleTs+2))
	wantCode(t, "a reschedule of an old revision", err, codes.Aborted)
	_, err = c.CancelEvent(c.ctx, changeOf(first, 0))
	wantCode(t, "a cancel of an old revision", err, codes.Aborted)
	_, err = c.RescheduleEvent(c.ctx, changeOf(moved, 1))
	wantCode(t, "a time in the past", err, codes.InvalidArgument)
	for range 2 {
		cancelled, err = c.CancelEvent(c.ctx, changeOf(moved, 0))
		if c.check(err); !cancelled.Canceled || !proto.Equal(cancelled, c.stateOf(ref)) {
			t.Fatal(cancelled, c.stateOf(ref))
		}
	}
	_, err = c.CancelEvent(c.ctx, changeOf(first, 0))
	wantCode(t, "a second cancel, of an old revision", err, codes.Aborted)
	_, err = c.RescheduleEvent(c.ctx, changeOf(cancelled, e.ScheduleTs))
	wantCode(t, "a reschedule of a cancelled event", err, codes.FailedPrecondition)
	if got := c.replayIDs(&cronosdb.ReplayRequest{}); got != "" {
		t.Errorf("the topic still has %q", got)
	}
}

func TestCronosCancelsAnAllowedDuplicateOnce(t *testing.T) {
	c := startCronos(t, "")
	e := cronosEvent("t", "a")
	e.ScheduleTs = time.Now().Add(time.Hour).UnixMilli()
	r := c.publish(e, true)
	state := c.stateOf(&cronosdb.EventReference{Topic: "t", MessageId: "a", Offset: r.Offset, Term: r.Term})
	wrong := proto.CloneOf(state)
	wrong.Reference.MessageId = "other"
	_, err := c.CancelEvent(c.ctx, changeOf(wrong, 0))
	wantCode(t, "another message ID", err, codes.NotFound)
	cancelled, err := c.CancelEvent(c.ctx, changeOf(state, 0))
	if c.check(err); !cancelled.Canceled {
		t.Error(cancelled)
	}
	// The event has left no trace, just like one that was rescheduled, delivered and deleted.
	_, err = c.CancelEvent(c.ctx, changeOf(state, 0))
	wantCode(t, "a repeated cancel", err, codes.NotFound)
}

func TestCronosChangesRejectDueEventsAndWrongReferences(t *testing.T) {
	c := startCronos(t, "")
	due := c.publishReference("due", time.UnixMilli(1))
	_, err := c.CancelEvent(c.ctx, changeOf(c.stateOf(due), 0))
	wantCode(t, "a cancel of a due event", err, codes.FailedPrecondition)
	for want, change := range map[codes.Code]func(*cronosdb.EventReference){
		codes.NotFound:        func(r *cronosdb.EventReference) { r.MessageId = "other" },
		codes.InvalidArgument: func(r *cronosdb.EventReference) { r.Term = 0 },
	} {
		wrong := proto.CloneOf(due)
		change(wrong)
		_, err := c.GetEventState(c.ctx, &cronosdb.EventStateRequest{Reference: wrong})
		wantCode(t, wrong.String(), err, want)
	}
	_, err = c.GetEventState(c.ctx, &cronosdb.EventStateRequest{})
	wantCode(t, "no reference", err, codes.InvalidArgument)
}

// The gateway has read the events before they were rescheduled or fell due.
func TestExactChangeRefusesAnEventThatHasChanged(t *testing.T) {
	c := startCronos(t, "")
	hour := time.Now().Add(time.Hour)
	moved, due := c.stateOf(c.publishReference("moved", hour)), c.stateOf(c.publishReference("due", time.UnixMilli(1)))
	_, err := c.RescheduleEvent(c.ctx, changeOf(moved, moved.ScheduleTs+1))
	c.check(err)
	for want, read := range map[timeline.ChangeResult]*cronosdb.EventStateResponse{
		timeline.ResultNotFound: moved, timeline.ResultDue: due,
	} {
		before := c.stateOf(read.Reference)
		for _, dueMS := range []int64{0, moved.ScheduleTs + 2} {
			at := base.Position{DueMS: read.ScheduleTs, Seq: uint64(read.CurrentOffset)}
			got, err := memberOf(c.node).events.ChangeExact(c.ctx, "t", 0, at, dueMS)
			if c.check(err); got.Result != want || !proto.Equal(before, c.stateOf(read.Reference)) {
				t.Errorf("%s to %d: got %v", read.Reference.MessageId, dueMS, got)
			}
		}
	}
}
