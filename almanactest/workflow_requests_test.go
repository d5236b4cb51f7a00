package almanactest_test

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

// logRequests logs each full load and each write as an effect, and counts the summaries. Unless the
// cluster is current, it hides the field that older clusters ignore.
func (w *workflows) logRequests(current bool) (summaries *atomic.Int32) {
	summaries = new(atomic.Int32)
	w.intercept(func(request, _ any, send func() error) error {
		switch r := request.(type) {
		case *almanacv1.RecordsLoadRequest:
			if r.Summary {
				summaries.Add(1)
			} else {
				w.log("LOAD")
			}
		case *almanacv1.RecordsWriteRequest:
			write := r.Writes[0]
			w.log(strings.TrimPrefix(write.Action.String(), "RECORD_ACTION_") + write.Name)
			if !current {
				write.KnownSignals = nil
			}
		}
		return send()
	})
	return summaries
}

func TestWorkflowStepNeedsNoRead(t *testing.T) {
	const steps = 40
	w := startWorkflows(t)
	summaries := w.logRequests(true)
	h := w.run(func(flow *client.Flow) error {
		for i := range steps {
			must(client.RunStep(flow, fmt.Sprint(i), constant(i)))(t)
		}
		return nil
	})
	must(h.Result(w.ctx))(t)
	// A stalled worker reads again. Package workflow counts exactly, in simulated time.
	if n := summaries.Load(); n > steps/2 {
		t.Errorf("%d steps have read %d summaries", steps, n)
	}
}

func (w *workflows) sleepStepAndReceive(flow *client.Flow) error {
	equal(w.t, flow.Sleep("a", time.Hour), nil)
	equal(w.t, flow.All(w.effect("b", nil)), nil)
	_, _, err := client.Receive[int](flow, 0, "c")
	return err
}

func TestWorkflowWaitSharesAWriteWithItsSuspension(t *testing.T) {
	for current, end := range map[bool]string{true: "SUSPEND#3", false: "STEP#3 SUSPEND"} {
		t.Run(fmt.Sprint("current=", current), func(t *testing.T) {
			w := startWorkflows(t)
			w.logRequests(current)
			h := w.run(w.sleepStepAndReceive)
			equal(t, len(w.AdvanceHandle(h).Steps), 4)
			w.wantEffects("LOAD STEP#0 SUSPEND LOAD STEP#1 b STEP#2 " + end)
		})
	}
}

func TestWorkflowResendsASuspensionWithItsEntry(t *testing.T) {
	w := startWorkflows(t)
	var lost atomic.Bool
	w.intercept(func(request, _ any, send func() error) error {
		err := send()
		if r, ok := request.(*almanacv1.RecordsWriteRequest); ok && r.Writes[0].Name == "#3" && !lost.Swap(true) {
			return status.Error(codes.Unavailable, "the response was lost")
		}
		return err
	})
	h := w.run(w.sleepStepAndReceive)
	equal(t, len(w.AdvanceHandle(h).Steps), 4)
	must(h.SendSignal(w.ctx, "c", 1))(t)
	must(h.Result(w.ctx))(t)
	w.wantEffects("b")
}

func TestWorkflowStartsNoStepAfterACancel(t *testing.T) {
	for _, current := range []bool{true, false} {
		t.Run(fmt.Sprint("current=", current), func(t *testing.T) {
			w := startWorkflows(t)
			w.logRequests(current)
			h := w.run(func(flow *client.Flow) error {
				equal(t, flow.All(w.cancelAndReturn("a", nil)), nil)
				return flow.All(w.effect("b", nil))
			})
			w.await(h, cancelled)
			w.wantEffects("LOAD STEP#0 STEP#1 STEP#2 CANCEL")
		})
	}
}
