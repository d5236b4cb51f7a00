package almanactest_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

var (
	chat   = client.NewWorkflow[int, []int](mail, "chat", client.TaskOptions{})
	chat17 = chat.Using(client.EnqueueOptions{ID: "chat-17", Key: "user-17"})
)

// These messages make a chat end at once, or die.
const (
	goodbye = -1
	insult  = -2
)

// chatter returns its argument and its messages after an idle hour. After a cancel, it needs an
// hour to clean up.
var chatter = chat.Handler(func(flow *client.Flow, first int) ([]int, error) {
	messages := []int{first}
	for {
		signal, received, err := client.Receive[int](flow, time.Hour, "message")
		switch {
		case err != nil:
			_, _ = client.RunStep(flow, "cleanup", snoozeOnce, client.NotCancellable())
			return nil, err
		case !received || signal.Value == goodbye:
			return messages, nil
		case signal.Value == insult:
			return nil, errBroken
		}
		messages = append(messages, signal.Value)
	}
})

var snoozedSteps sync.Map // by idempotency key

func snoozeOnce(ctx context.Context) (int, error) {
	if _, again := snoozedSteps.LoadOrStore(client.IdempotencyKey(ctx), true); again {
		return 0, nil
	}
	return 0, client.Snooze(time.Hour)
}

// say sends a message to chat17. If it starts the chat, its argument is 100 times the message.
func (w *workflows) say(message int) (client.Handle[[]int], error) {
	return chat17.SignalOrStart(w.ctx, w.c, "message", message, 100*message)
}

// chatHandle returns a handle of chat17, whose client has no interceptors.
func (w *workflows) chatHandle() client.Handle[[]int] {
	h, _ := client.ParseHandle[[]int](w.Client(), "mail/chat-17/user-17")
	return h
}

// endChat may run on any goroutine.
func (w *workflows) endChat() []int {
	h := w.chatHandle()
	equal(w.t, errorOf(h.SendSignal(w.ctx, "message", goodbye)), nil)
	messages, err := h.Result(w.ctx)
	equal(w.t, err, nil)
	return messages
}

func (w *workflows) awaitChat(want almanacv1.JobStatus) {
	w.t.Helper()
	w.await(must(client.ParseHandle[int](w.Client(), w.chatHandle().String()))(w.t), want)
}

func (w *workflows) countSignals() int {
	event := &almanacv1.EventRef{MessageId: "chat-17", OrderingKey: []byte("user-17")}
	request := &almanacv1.RecordsDescribeRequest{Topic: "mail", Group: client.QueueGroup, Event: event, Steps: true}
	return len(must(w.Client().Records.Describe(w.ctx, request))(w.t).Signals)
}

// interceptSignals replaces w.c with a client that passes its signals to f, numbered from 0.
func (w *workflows) interceptSignals(f func(n int32, send func() error) error) {
	var count atomic.Int32
	w.intercept(func(request, _ any, send func() error) error {
		if _, ok := request.(*almanacv1.RecordsSignalRequest); ok {
			return f(count.Add(1)-1, send)
		}
		return send()
	})
}

func TestSignalOrStartReachesANewAWaitingAndAnEndedWorkflow(t *testing.T) {
	w := startWorkflows(t)
	w.serve(chatter)
	h := must(w.say(1))(t)
	equal(t, h.Duplicate(), false)
	w.awaitChat(almanacv1.JobStatus_JOB_STATUS_SNOOZED)
	equal(t, must(w.say(2))(t).Duplicate(), true)
	equal(t, fmt.Sprint(w.endChat()), "[100 1 2]")

	equal(t, must(w.say(3))(t).Duplicate(), false)
	equal(t, fmt.Sprint(w.endChat()), "[300 3]")
}

func TestSignalOrStartRepeatsIfTheWorkflowEndsBeforeTheSignal(t *testing.T) {
	w := startWorkflows(t)
	w.serve(chatter)
	w.interceptSignals(func(n int32, send func() error) error {
		if n < 3 {
			equal(t, fmt.Sprint(w.endChat()), "[100]")
		}
		return send()
	})
	must(w.say(1))(t)
	equal(t, fmt.Sprint(w.endChat()), "[100 1]")
	equal(t, w.countJobs(), 4)
}

func TestSignalOrStartRepeatsIfTheQueueIsDeletedBeforeTheSignal(t *testing.T) {
	w := startWorkflows(t)
	w.interceptSignals(func(n int32, send func() error) error {
		if n == 0 {
			equal(t, w.Client().Events.DeleteTopic(w.ctx, "mail"), nil)
		}
		return send()
	})
	must(w.say(1))(t)
	equal(t, w.countSignals(), 1)
}

func TestSignalOrStartIgnoresAnotherGroup(t *testing.T) {
	w := startWorkflows(t)
	w.serve(chatter)
	must(w.say(1))(t)
	must(w.c.Groups.Create(w.ctx, &almanacv1.GroupsCreateRequest{Topic: "mail", Group: "audit"}))(t)
	w.endChat()
	equal(t, must(w.say(2))(t).Duplicate(), false)
}

func TestSignalOrStartReportsADeadWorkflow(t *testing.T) {
	w := startWorkflows(t)
	w.serve(chatter)
	must(w.say(insult))(t)
	w.awaitChat(almanacv1.JobStatus_JOB_STATUS_DEAD)
	h, err := w.say(1)
	wantError(t, err, "mail/chat-17/user-17 is dead")
	equal(t, client.ReasonOf(err), client.ReasonWorkflowDead)
	equal(t, w.countSignals(), 1)

	must(h.ForceCancel(w.ctx))(t) // This is the error's remedy.
	must(w.say(2))(t)
	equal(t, fmt.Sprint(w.endChat()), "[200 2]")
}

func TestSignalOrStartReportsACancellingWorkflow(t *testing.T) {
	w := startWorkflows(t)
	w.serve(chatter)
	h := must(w.say(1))(t)
	w.awaitChat(almanacv1.JobStatus_JOB_STATUS_SNOOZED)
	must(h.Cancel(w.ctx))(t)
	equal(t, client.ReasonOf(errorOf(w.say(2))), client.ReasonWorkflowCancelling)
	equal(t, w.countSignals(), 1)

	w.AdvanceHandle(h)
	w.awaitChat(almanacv1.JobStatus_JOB_STATUS_CANCELLED)
	must(w.say(3))(t)
	equal(t, fmt.Sprint(w.endChat()), "[300 3]")
}

func TestSignalOrStartReportsATaskThatDropsTheSignal(t *testing.T) {
	w := startWorkflows(t)
	h := w.enqueue(double.Using(client.EnqueueOptions{ID: "chat-17", Key: "user-17"}), 0)
	must(h.SendSignal(w.ctx, "message", 1))(t)
	wantError(t, errorOf(w.say(2)), "another task")
}

func TestSignalOrStartOfConcurrentCallersStartsOneJob(t *testing.T) {
	w := startWorkflows(t)
	w.serve(chatter)
	var want []int
	var callers sync.WaitGroup
	for i := range 20 {
		want = append(want, i)
		callers.Go(func() { equal(t, errorOf(w.say(i)), nil) })
	}
	callers.Wait()
	equal(t, fmt.Sprint(slices.Sorted(slices.Values(w.endChat()[1:]))), fmt.Sprint(want))
	equal(t, w.countJobs(), 1)
}

func TestSignalOrStartStoresASignalOnceDespiteALostResponse(t *testing.T) {
	w := startWorkflows(t)
	w.serve(chatter)
	w.interceptSignals(func(n int32, send func() error) error {
		err := send()
		if n > 0 {
			return err
		}
		equal(t, fmt.Sprint(w.endChat()), "[100 1]")
		return status.Error(codes.Unavailable, "the response was lost")
	})
	must(w.say(1))(t)
	equal(t, w.countJobs(), 1)
}

func TestSignalOrStartDoesNotResendASignalToANewerJob(t *testing.T) {
	w := startWorkflows(t)
	w.serve(chatter)
	w.interceptSignals(func(n int32, send func() error) error {
		err := send()
		if n > 0 {
			return err
		}
		equal(t, fmt.Sprint(w.endChat()), "[100 1]")
		equal(t, errorOf(chat17.SignalOrStart(w.ctx, w.Client(), "message", 2, 200)), nil)
		return status.Error(codes.Unavailable, "the response was lost")
	})
	must(w.say(1))(t)
	equal(t, fmt.Sprint(w.endChat()), "[200 2]")
}

func TestSignalOrStartReportsAnUnknownOutcome(t *testing.T) {
	w := startWorkflows(t)
	w.interceptSignals(func(n int32, send func() error) error {
		if n > 0 { // Alone, this error would make the call repeat.
			equal(t, w.Client().Events.DeleteTopic(w.ctx, "mail"), nil)
			return send()
		}
		equal(t, send(), nil)
		return status.Error(codes.Unavailable, "the response was lost")
	})
	equal(t, client.ReasonOf(errorOf(w.say(1))), client.ReasonUnknownOutcome)
}

func TestSignalOrStartRestartsAWorkflowThatReturnsBeforeItsSignal(t *testing.T) {
	for name, losesResponse := range map[string]bool{"one finish": false, "resent finish": true} {
		t.Run(name, func(t *testing.T) {
			w := startWorkflows(t)
			var lost atomic.Bool
			w.intercept(func(request, _ any, send func() error) error {
				err := send()
				if losesResponse && actionOf(request) == almanacv1.RecordAction_RECORD_ACTION_FINISH && !lost.Swap(true) {
					return status.Error(codes.Unavailable, "the response was lost")
				}
				return err
			})
			var runs atomic.Int32
			w.serve(chat.Handler(func(flow *client.Flow, first int) ([]int, error) {
				signal, _, err := client.Receive[int](flow, 0, "message")
				runs.Add(1)
				if signal.Value == 1 {
					var otherCaller sync.WaitGroup
					otherCaller.Go(func() { equal(t, errorOf(w.say(2)), nil) })
					otherCaller.Wait()
				}
				return []int{first, signal.Value}, err
			}))
			h := must(w.say(1))(t)
			equal(t, fmt.Sprint(must(h.Result(w.ctx))(t)), "[200 2]")
			equal(t, runs.Load(), 2)
			equal(t, w.countJobs(), 1)
		})
	}
}

func TestSignalToAnEndedWorkflowFails(t *testing.T) {
	w := startWorkflows(t)
	w.serve(chatter)
	h := must(w.say(1))(t)
	w.endChat()
	equal(t, client.ReasonOf(errorOf(h.SendSignal(w.ctx, "message", 2))), client.ReasonInvalid)

	_, err := w.c.Update(w.ctx, func(tx *client.Tx) error {
		return tx.SendSignal(h.Queue(), h.Event(), "message", 2)
	})
	e, ok := errors.AsType[*client.Error](err)
	if !ok || e.Refused == nil || e.Refused.Answer != "late" || e.Refused.Reason != client.ReasonInvalid {
		t.Errorf("the transaction has the error %v", err)
	}
}

func TestSignalOrStartRefusesALargeArgumentBeforeItStartsAJob(t *testing.T) {
	w := startWorkflows(t)
	large := client.NewWorkflow[[]byte, int](mail, "large", client.TaskOptions{}).Using(client.EnqueueOptions{ID: "a"})
	_, err := large.SignalOrStart(w.ctx, w.c, "message", 1, make([]byte, 200<<10))
	equal(t, client.ReasonOf(err), client.ReasonTooLarge)
	equal(t, client.ReasonOf(errorOf(w.c.Events.DescribeTopic(w.ctx, "mail"))), client.ReasonNotFound)
}

func TestSignalOrStartChecksItsArgumentsFirst(t *testing.T) {
	w := startWorkflows(t)
	outbox := func(context.Context, string, ...any) error { return errBroken }
	for _, test := range []struct {
		options client.EnqueueOptions
		want    string
	}{
		{client.EnqueueOptions{}, "needs the ID"},
		{client.EnqueueOptions{ID: "a", Replace: true}, "must not set Replace"},
		{client.EnqueueOptions{ID: "a", Tx: new(client.Tx)}, "must not set Tx or Database"},
		{client.EnqueueOptions{ID: "a", Database: outbox}, "must not set Tx or Database"},
		{client.EnqueueOptions{ID: "a", Unique: 2}, "unknown value"},
	} {
		wantError(t, errorOf(chat.Using(test.options).SignalOrStart(w.ctx, w.c, "message", 1, 0)), test.want)
	}
	wantError(t, errorOf(chat17.SignalOrStart(w.ctx, w.c, "", 1, 0)), "the signal's name")
	wantError(t, errorOf(chat17.SignalOrStart(w.ctx, w.c, "message", make(chan int), 0)), "the value of signal")
	equal(t, client.ReasonOf(errorOf(w.c.Events.DescribeTopic(w.ctx, "mail"))), client.ReasonNotFound)
}

func TestSignalOrStartReachesAJobThatHasMovedOrRestarted(t *testing.T) {
	w := startWorkflows(t)
	later := chat.Using(client.EnqueueOptions{ID: "chat-17", Key: "user-17", Delay: day})
	h := must(later.Enqueue(w.ctx, w.c, 0))(t)
	must(w.c.Events.Reschedule(w.ctx, "mail", h.Event(), client.NewEvent{}))(t)
	w.Advance(8 * day) // This passes the deduplication window.
	must(w.say(1))(t)
	w.serve(chat.Handler(func(flow *client.Flow, sum int) ([]int, error) {
		signal, _, err := client.Receive[int](flow, 0, "message")
		if err != nil || signal.Value == goodbye {
			return []int{sum}, err
		}
		return chat.Restart(flow, sum+signal.Value)
	}))
	w.awaitChat(almanacv1.JobStatus_JOB_STATUS_SNOOZED)
	must(w.say(2))(t)
	w.Advance(40 * day) // This passes the queue's retention.
	must(w.say(4))(t)
	equal(t, fmt.Sprint(w.endChat()), "[7]")
}

func TestSignalOrStartSignalsTheJobOfARetriedEnqueue(t *testing.T) {
	w := startWorkflows(t)
	w.serve(chatter)
	w.c = w.losePublishResponse(func() {})
	must(w.say(1))(t)
	equal(t, fmt.Sprint(w.endChat()), "[100 1]")
}
