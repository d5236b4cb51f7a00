package workflow

import (
	"fmt"
	"runtime"
	"runtime/debug"
	"strings"
)

// goroutineID identifies the calling goroutine. Go exposes that only in a stack trace, which starts
// with "goroutine 17 [running]". A lock would detect only the calls that happen to overlap.
func goroutineID() string {
	var trace [32]byte
	n := runtime.Stack(trace[:], false)
	return strings.Fields(string(trace[:n]))[1]
}

// Panic is the error of a function that has panicked. Its stack is for the log, and is not stored.
type Panic struct {
	text  string
	Stack string
}

func (p *Panic) Error() string { return p.text }

// spawn runs the application's code in a new goroutine, and calls `done` there, however it ends.
func spawn(what string, f func() error, done func(error)) {
	go func() {
		var err error
		returned := false
		defer func() {
			if p := recover(); p != nil {
				err = &Panic{fmt.Sprintf("%s panicked: %v", what, p), string(debug.Stack())}
			} else if !returned {
				err = fmt.Errorf("%s ended its goroutine", what)
			}
			done(err)
		}()
		err = f()
		returned = true
	}()
}

// isolate is like spawn, but waits for the result.
func isolate(what string, f func() error) error {
	result := make(chan error, 1)
	spawn(what, f, func(err error) { result <- err })
	return <-result
}
