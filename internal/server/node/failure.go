package node

import (
	"log/slog"
	"sync/atomic"
)

// failure records the node's first fatal error, such as a corrupt store (S6). It is safe for
// concurrent use.
type failure struct {
	logger *slog.Logger
	errs   chan error // receives the error once, or nil for a clean exit
	first  atomic.Pointer[error]
}

func newFailure(logger *slog.Logger) *failure {
	return &failure{logger: logger, errs: make(chan error, 1)}
}

// set reports a fatal error, which makes the node exit. Only the first call has an effect.
func (f *failure) set(err error) {
	if f.first.CompareAndSwap(nil, &err) {
		f.logger.Error("the node must stop", "err", err)
		f.errs <- err
	}
}

// finish makes the node exit cleanly, without an error.
func (f *failure) finish(reason string) {
	var none error
	if f.first.CompareAndSwap(nil, &none) {
		f.logger.Info("the node is exiting", "why", reason)
		f.errs <- nil
	}
}

// get returns the fatal error, or nil if the node has not failed.
func (f *failure) get() error {
	if err := f.first.Load(); err != nil {
		return *err
	}
	return nil
}
