package workflow

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/internal/core/history"
)

// memoryJob keeps a record in memory, so that tests can count requests and control their timing.
// The tests in almanactest run workflows on a node.
type memoryJob struct {
	entries    []*almanacv1.JobStep
	cancelling atomic.Bool
	signals    []*almanacv1.JobStep
	limit      *Limit
	warnings   []string
	finish     *Finish
	stopping   atomic.Bool
	abandoned  atomic.Int32
	oldCluster bool         // It is below feature level 10, and so reports no write as up to date.
	summaries  atomic.Int32 // They are not in `requests`.
	requests   []string
	onStore    func(name string, entry []byte) // runs before a write takes effect
}

func (j *memoryJob) Load(summary bool) (*almanacv1.JobRecord, error) {
	r := &almanacv1.JobRecord{
		Cancelling: j.cancelling.Load(), SignalCount: uint32(len(j.signals)), NowMs: time.Now().UnixMilli(),
	}
	if summary {
		j.summaries.Add(1)
		return r, nil
	}
	j.requests = append(j.requests, "load")
	r.Steps = j.entries
	r.Signals = j.signals
	return r, nil
}

func (j *memoryJob) Store(name string, entry []byte, knownSignals uint32) (almanacv1.RecordOutcome, error) {
	j.requests = append(j.requests, name)
	if j.onStore != nil {
		j.onStore(name, entry)
	}
	if taken := j.put(name, entry); taken {
		return almanacv1.RecordOutcome_RECORD_OUTCOME_DUPLICATE, nil
	}
	if j.oldCluster || j.cancelling.Load() || len(j.signals) > int(knownSignals) {
		return almanacv1.RecordOutcome_RECORD_OUTCOME_DONE, nil
	}
	return almanacv1.RecordOutcome_RECORD_OUTCOME_UP_TO_DATE, nil
}

func (j *memoryJob) put(name string, entry []byte) (taken bool) {
	if name != history.EntryName(len(j.entries)) {
		return true
	}
	j.entries = append(j.entries, &almanacv1.JobStep{Name: name, Value: entry})
	return false
}

func (j *memoryJob) Returned(f *Finish)             { j.finish = f }
func (*memoryJob) Advanced()                        {}
func (*memoryJob) Pause(context.Context, int) error { return nil }
func (*memoryJob) OwnAttempts() uint32              { return 0 }
func (*memoryJob) Unanswered() bool                 { return false }
func (*memoryJob) LogFailure(string, error)         {}
func (j *memoryJob) Warn(message string)            { j.warnings = append(j.warnings, message) }
func (j *memoryJob) Stopping() bool                 { return j.stopping.Load() }
func (*memoryJob) Interrupted() error               { return nil }
func (j *memoryJob) Limit() *Limit                  { return j.limit }
func (j *memoryJob) Abandon(<-chan struct{})        { j.abandoned.Add(1) }
func (*memoryJob) Snooze(time.Duration) error       { return nil }
func (*memoryJob) Classify(error) Verdict           { return Verdict{} }

// want runs an attempt, and checks its error and its requests.
func (j *memoryJob) want(t *testing.T, function func(*Attempt) error, wantErr error, wantRequests string) {
	t.Helper()
	j.requests = nil
	synctest.Test(t, func(t *testing.T) {
		err := Run(t.Context(), j, 1, function)
		if got := strings.Join(j.requests, " "); !errors.Is(err, wantErr) || got != wantRequests {
			t.Errorf("got %v after %q, want %v after %q", err, got, wantErr, wantRequests)
		}
	})
}

func step(i int, f func() string) *Call {
	return &Call{Kind: history.KindStep, Name: strconv.Itoa(i), Run: func(context.Context, string) ([]byte, error) {
		return []byte(strconv.Quote(f())), nil
	}}
}

func empty() string { return "" }

// sequence returns a function that runs n steps, one at a time.
func sequence(n int, f func() string) func(*Attempt) error {
	return func(a *Attempt) error {
		for i := range n {
			c := step(i, f)
			if err := errors.Join(a.Await(c), c.Err()); err != nil {
				return err
			}
		}
		return nil
	}
}

func TestAttemptNeedsOneRequestPerStep(t *testing.T) {
	for oldCluster, want := range map[bool]int32{false: 0, true: 4} {
		j := &memoryJob{oldCluster: oldCluster}
		j.want(t, sequence(3, empty), nil, "load #0 #1 #2 #3")
		j.want(t, sequence(3, nil), nil, "load")
		if n := j.summaries.Load(); n != want {
			t.Errorf("three steps have read %d summaries, want %d", n, want)
		}
	}
}

func TestAttemptStartsNoStepAfterACancel(t *testing.T) {
	for _, oldCluster := range []bool{false, true} {
		j := &memoryJob{oldCluster: oldCluster}
		j.want(t, sequence(9, func() string {
			j.cancelling.Store(true)
			return ""
		}), ErrCancelled, "load #0 #1 #2")
	}
}

func TestAttemptStartsNoStepAfterACancelBetweenSteps(t *testing.T) {
	j := new(memoryJob)
	j.want(t, func(a *Attempt) error {
		_ = a.Await(step(0, empty))
		<-time.After(maxCancelCheckAge)
		j.cancelling.Store(true)
		next := step(1, empty)
		return errors.Join(a.Await(next), next.Err())
	}, ErrCancelled, "load #0 #1 #2")
}

func TestAttemptReadsAfterASlowWrite(t *testing.T) {
	j := &memoryJob{onStore: func(string, []byte) { <-time.After(maxCheckingWriteTime) }}
	j.want(t, sequence(3, empty), nil, "load #0 #1 #2 #3")
	if n := j.summaries.Load(); n != 4 {
		t.Errorf("four slow writes have caused %d reads", n)
	}
}

func TestSuspensionStoresTheNewCallsUnlessTheHistoryIsLarge(t *testing.T) {
	for length, want := range map[int]string{1: "#2", nearlyFullEntry - 1: ""} {
		j := new(memoryJob)
		err := Run(t.Context(), j, 1, func(a *Attempt) error {
			_ = sequence(length, empty)(a)
			return a.Await(&Call{Kind: history.KindReceive, Signals: []string{"go"}})
		})
		s, ok := errors.AsType[*steps.Suspension](err)
		if !ok || s.Write.Name != want || int(s.Write.Suspension.Steps) != len(j.entries) {
			t.Errorf("after %d steps and %d entries, the attempt ends with %#v", length, len(j.entries), err)
		}
	}
}

func TestAttemptStartsNoStepAfterACancelDuringATransaction(t *testing.T) {
	j := new(memoryJob)
	c := &Call{Kind: history.KindTransaction, Name: "a"}
	c.Commit = func(_ context.Context, _, name string, encode func([]byte) ([]byte, error)) (bool, error) {
		j.cancelling.Store(true)
		entry, err := encode(nil)
		j.put(name, entry)
		return false, err
	}
	function := func(a *Attempt) error { return errors.Join(a.Await(c), sequence(1, empty)(a)) }
	j.want(t, function, ErrCancelled, "load #0 #2")
}

func TestAttemptSharesEntriesUpToTheirLimit(t *testing.T) {
	for size, want := range map[int]string{1: "load #0 #1 #2", 6000: "load #0 #1 #2 #3 #4"} {
		j := &memoryJob{onStore: func(string, []byte) { <-time.After(time.Second) }}
		var calls []*Call
		for i := range 100 {
			calls = append(calls, step(i, func() string {
				<-time.After(time.Duration(i) * time.Millisecond)
				return strings.Repeat("x", size)
			}))
		}
		j.want(t, func(a *Attempt) error { return a.Await(calls...) }, nil, want)
	}
}

func TestAttemptStoresCallsFirstIfAValueLeavesNoRoom(t *testing.T) {
	new(memoryJob).want(t, func(a *Attempt) error {
		_ = a.Await(step(0, empty))
		for range 100 {
			a.Changed("guard")
		}
		return a.Await(step(1, func() string { return strings.Repeat("x", MaxValueBytes-2) }))
	}, nil, "load #0 #1 #2 #3")
}

func TestAttemptContinuesOnlyAfterItsOwnEntry(t *testing.T) {
	j := new(memoryJob)
	j.onStore = func(name string, entry []byte) { j.put(name, entry) } // as if the response was lost
	j.want(t, sequence(1, empty), nil, "load #0 load #1 load")
	j.onStore = func(name string, _ []byte) { j.put(name, []byte(`{"version":1}`)) }
	j.want(t, sequence(9, empty), ErrYield, "load #2 load")
}

func TestAttemptCommitsATransactionOnceThroughAnOutage(t *testing.T) {
	j := new(memoryJob)
	runs := 0
	c := &Call{Kind: history.KindTransaction, Name: "a"}
	c.Commit = func(_ context.Context, _, name string, encode func([]byte) ([]byte, error)) (bool, error) {
		runs++
		entry, _ := encode([]byte(strconv.Itoa(runs)))
		if runs == 2 {
			j.put(name, entry)
		}
		return true, errors.New("the outcome is unknown")
	}
	j.want(t, func(a *Attempt) error { return errors.Join(a.Await(c), c.Err()) }, nil, "load #0 load load")
	if string(c.Value) != "2" {
		t.Errorf("the value is %s", c.Value)
	}
}

func TestAttemptStartsNoStepInAFullHistory(t *testing.T) {
	j := new(memoryJob)
	runs := 0
	err := Run(t.Context(), j, 1, sequence(2000, func() string {
		runs++
		return ""
	}))
	if !steps.IsUnstorable(err) || runs != 998 || len(j.entries) != 999 {
		t.Fatalf("%d steps have made %d entries: %v", runs, len(j.entries), err)
	}
	if text := err.Error(); !strings.Contains(text, "Restart") || !strings.Contains(text, "--from-step NAME") {
		t.Errorf("the error lacks its remedy: %v", err)
	}
}

// The time per step must not depend on the length of the history.
func BenchmarkReplay(b *testing.B) {
	for _, n := range []int{100, 900} {
		b.Run(fmt.Sprint(n, " steps"), func(b *testing.B) {
			j := new(memoryJob)
			run := func() {
				if err := Run(b.Context(), j, 1, sequence(n, empty)); err != nil {
					b.Fatal(err)
				}
			}
			run()
			for b.Loop() {
				run()
			}
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*n), "ns/step")
		})
	}
}
