package node

import (
	"log/slog"
	"sync/atomic"
)

// failure holds the first error after which the node cannot go on, for example because a store
// cannot be trusted any more (S6). Safe for concurrent use.
type failure struct {
	logger *slog.Logger
	errs   chan error // delivers the error once, or nil if the node should end without one
	first  atomic.Pointer[error]
}

func newFailure(logger *slog.Logger) *failure {
	return &failure{logger: logger, errs: make(chan error, 1)}
}

// set ends the node. Errors after the first one change nothing.
func (f *failure) set(err error) {
	if f.first.CompareAndSwap(nil, &err) {
		f.logger.Error("the node must stop", "err", err)
		f.errs <- err
	}
}

// finish ends the node although nothing is wrong with it.
func (f *failure) finish(reason string) {
	var none error
	if f.first.CompareAndSwap(nil, &none) {
		f.logger.Info("the node ends", "why", reason)
		f.errs <- nil
	}
}

// get returns the error; nil while the node can go on.
func (f *failure) get() error {
	if err := f.first.Load(); err != nil {
		return *err
	}
	return nil
}
