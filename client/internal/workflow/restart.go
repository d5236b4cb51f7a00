package workflow

import (
	"maps"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/internal/core/history"
)

// Payload returns the arguments of the current run, given those with which the job was enqueued.
func (a *Attempt) Payload(first []byte) []byte {
	if a.run.Run == 0 {
		return first
	}
	return a.run.Args
}

// HasHistory reports whether the job has stored any entry.
func (a *Attempt) HasHistory() bool { return len(a.replay.entries) > 0 }

// Restart asks for a new run with a payload, once the function has returned nil. Like Await, it
// returns an error only to other goroutines.
func (a *Attempt) Restart(payload []byte) error {
	if err := a.enter(); err != nil {
		return err
	}
	if a.restartEntry != nil {
		return a.Halt(Misuse("the workflow has called Restart twice; return the values of Restart"))
	}
	if len(a.replay.made) == 0 {
		return a.Halt(Misuse("a workflow must make a call before it restarts, or it would restart forever"))
	}
	next := &history.Restart{Run: a.run.Run + 1, Args: payload}
	data, err := history.Encode(&history.Entry{Version: history.RestartVersion, Restart: next})
	if err != nil {
		return a.Halt(steps.Unstorable(err))
	}
	if len(data) > maxEntryBytes {
		return a.Halt(Misuse("the argument of Restart needs %d bytes, which exceeds the limit of %d KiB",
			len(data), maxEntryBytes>>10))
	}
	a.restartEntry = data
	return nil
}

// Restarting reports whether the function has called Restart.
func (a *Attempt) Restarting() bool { return a.restartEntry != nil }

// restart returns the error that ends the attempt of a function that has returned its restart.
func (a *Attempt) restart() error {
	if a.replay.cancelled { // The next run would see the cancel again, and could ignore it forever.
		return a.endCancelled(ErrCancelled)
	}
	return &steps.Suspension{Write: &almanacv1.RecordWrite{
		Action: almanacv1.RecordAction_RECORD_ACTION_RESTART,
		Value:  a.restartEntry,
		Restart: &almanacv1.WorkflowRestart{
			Steps:   a.stepCount(),
			Signals: slices.Sorted(maps.Keys(a.replay.readSignals)), // No receive can follow Restart.
		},
	}}
}

// Finish describes a run whose function has succeeded. The node restarts the workflow if that run
// has not read a signal from SignalOrStart.
type Finish struct {
	Read   *almanacv1.WorkflowFinish
	unread int // as far as the attempt knows
}

func (a *Attempt) finish() *Finish {
	read := slices.Sorted(maps.Keys(a.replay.readSignals))
	return &Finish{
		Read:   &almanacv1.WorkflowFinish{Run: a.run.Run, Signals: read},
		unread: a.record.signalCount - len(read),
	}
}
