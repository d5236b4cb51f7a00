package cli

import (
	"errors"
	"fmt"
	"io"
)

// meter shows in a terminal how far long work is, in a line of its own.
type meter struct{ to io.Writer }

// NewMeter returns a meter that shows nothing if nobody would see it.
func NewMeter(a *App) meter {
	if a.JSON() || !a.StderrIsTerminal() {
		return meter{io.Discard}
	}
	return meter{a.Err}
}

func (m meter) Show(n uint64, what string) { fmt.Fprintf(m.to, "\r%d %s", n, what) }

// Clear removes the line, so that the result can take its place.
func (m meter) Clear() { fmt.Fprint(m.to, "\r\x1b[K") }

// partialError is the error of work that was partly done.
type partialError struct {
	error
	remedy string
}

func (e partialError) Unwrap() error { return e.error }

// Partial returns the error of work that was partly done. remedy says how to do the rest. If it is
// empty, the same command does it.
func Partial(err error, remedy string) error { return partialError{err, remedy} }

// RunWithCount runs work that tells how many events it has changed, and shows it. The record r gets their
// number as done, also if the work stopped half-way.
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
