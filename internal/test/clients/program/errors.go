package program

import (
	"errors"
	"slices"
)

// ErrCancelled is the error that a cancel throws.
var ErrCancelled = errors.New("cancelled")

// Failure is the error of a step's last attempt.
type Failure struct {
	Message string
	Cleanup bool // the step is not cancellable
}

func (f *Failure) Error() string { return f.Message }

// Failures returns the failures that an error is or holds.
func Failures(err error) (failures []*Failure) {
	switch err := err.(type) {
	case *Failure:
		failures = append(failures, err)
	case interface{ Unwrap() []error }:
		for _, inner := range err.Unwrap() {
			failures = append(failures, Failures(inner)...)
		}
	}
	return failures
}

// join returns the error of a Joined whose first statement has thrown.
func join(thrown, second error) error {
	if second == nil {
		return thrown
	}
	return errors.Join(thrown, second)
}

// isCancel reports whether a function's error ends its job as cancelled.
func isCancel(err error) bool {
	cleanupFailed := slices.ContainsFunc(Failures(err), func(f *Failure) bool { return f.Cleanup })
	return errors.Is(err, ErrCancelled) && !cleanupFailed
}
