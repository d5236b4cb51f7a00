package cli

import (
	"errors"
	"fmt"
	"io"
)

// meter shows the progress of a long operation on one terminal line, which it overwrites.
type meter struct{ to io.Writer }

// NewMeter returns a progress meter on stderr. It prints nothing in JSON mode, or if stderr is not
// a terminal.
func NewMeter(a *App) meter {
	if a.JSON() || !a.StderrIsTerminal() {
		return meter{io.Discard}
	}
	return meter{Unescaped(a.Err)}
}

// Show displays the count n, followed by its unit.
func (m meter) Show(n uint64, what string) { fmt.Fprintf(m.to, "\r%d %s", n, escapeControls(what)) }

// Clear erases the progress line, so that the command can print its result there.
func (m meter) Clear() { fmt.Fprint(m.to, "\r\x1b[K") }

// partialError is the error of an operation that was partly completed.
type partialError struct {
	error
	remedy string
}

func (e partialError) Unwrap() error { return e.error }

// Partial marks err as the error of a partly completed operation. The remedy explains how to
// complete the operation. An empty remedy means that the user can run the same command again.
func Partial(err error, remedy string) error { return partialError{err, remedy} }

// RunWithCount runs the callback `work`, and shows a live count of the events that it has changed.
// The argument `done` labels the count, for example "purged". At the end, RunWithCount adds the
// final count to the record r and prints it. It does so even if the callback fails after making
// some progress.
func (a *App) RunWithCount(done string, r *Record, work func(progress func(uint64)) error) error {
	n, m := uint64(0), NewMeter(a)
	err := work(func(so uint64) {
		n = so
		m.Show(n, done)
	})
	m.Clear()
	if err != nil && n == 0 {
		return err
	}
	return errors.Join(err, a.Emit(a.Out, r.Num(done, int64(n)), fmt.Sprintf("%d %s", n, done)))
}
