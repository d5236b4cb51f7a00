package workflow

import (
	"fmt"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/history"
)

const (
	// A history is nearly full once it has the entry with this number, or this many bytes.
	nearlyFullEntry = 800
	nearlyFullBytes = 3 << 20

	// A step without a limit gets a warning if it runs, or delays a cancel or a stop, for so long.
	longRun   = 10 * time.Minute
	longDelay = 10 * time.Second
	// watchInterval is the time between two checks of such a step.
	watchInterval = 5 * time.Second
)

func nearlyFull(entries, size int) bool { return entries > nearlyFullEntry || size >= nearlyFullBytes }

func (a *Attempt) warnOfSize() {
	a.job.Warn(fmt.Sprintf("nears the limit of its history, with %d of %d entries and %d of 4096 KiB; "+
		"a long loop must return Workflow.Restart", len(a.replay.entries), maxEntries, a.historyBytes>>10))
}

// WarnOfUnreadSignals is for a finish that has ended its job, instead of restarting it.
func (f *Finish) WarnOfUnreadSignals(job Job) {
	if f.unread > 0 {
		job.Warn(fmt.Sprintf("has returned with unread signals (%d), which are lost; "+
			"take them with Receive and a timeout of -1, or send them with SignalOrStart", f.unread))
	}
}

// stepWatch observes steps that have started together.
type stepWatch struct {
	start     time.Time
	unlimited []*Call       // the running steps that have no limit, and have had no warning
	delayed   string        // what waits for the steps, or ""
	delay     time.Duration // how long the attempt has known that, in whole intervals
}

func (a *Attempt) newWatch(started ...*Call) *stepWatch {
	w := &stepWatch{start: time.Now()}
	for _, c := range started {
		if c.Timeout == 0 && a.limit == nil && c.Kind != history.KindChildren {
			w.unlimited = append(w.unlimited, c)
		}
	}
	return w
}

// nextRun waits until one of the watched steps has ended.
func (a *Attempt) nextRun(w *stepWatch, finished <-chan *stepRun) *stepRun {
	if a.ticks == nil {
		a.ticks = time.Tick(watchInterval)
	}
	for {
		select {
		case run := <-finished:
			w.unlimited = slices.DeleteFunc(w.unlimited, func(c *Call) bool { return c == run.call })
			return run
		case <-a.ticks:
			a.warnOfSlowSteps(w)
		}
	}
}

func (a *Attempt) warnOfSlowSteps(w *stepWatch) {
	if len(w.unlimited) == 0 {
		return
	}
	if w.delayed == "" {
		w.delayed = a.delayedRequest()
	} else {
		w.delay += watchInterval
	}
	var symptom string
	switch {
	case w.delay >= longDelay:
		symptom = fmt.Sprintf("has delayed %s for %v", w.delayed, longDelay)
	case time.Since(w.start) >= longRun:
		symptom = fmt.Sprintf("has run for %v", longRun)
	default:
		return
	}
	for _, c := range w.unlimited {
		a.job.Warn(fmt.Sprintf("waits for %q, which %s; limit it with StepTimeout", c.id(), symptom))
	}
	w.unlimited = nil
}

// delayedRequest names what waits for the end of the running steps, or returns "".
func (a *Attempt) delayedRequest() string {
	if a.job.Stopping() {
		return "the worker's stop"
	}
	_ = a.checkCancel() // The end of the steps checks again, and reports any error.
	if a.record.cancelling && !a.replay.cancelled {
		return "a cancel"
	}
	return ""
}
