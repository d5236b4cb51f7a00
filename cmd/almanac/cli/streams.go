package cli

import (
	"bytes"
	"context"
	"errors"
	"io"
	"io/fs"
	"time"
)

// stdoutWriter is a writer for stdout that can be interrupted. A plain write could block forever on
// a pipe that is not being read. After an interrupt, stdoutWriter waits at most writeGraceTimeout
// for a write, and then abandons it.
type stdoutWriter struct {
	to    io.Writer
	stop  <-chan struct{}
	stuck bool
}

// writeGraceTimeout is how long a write may take after the command was interrupted.
const writeGraceTimeout = 300 * time.Millisecond

// Write implements io.Writer.
func (r *stdoutWriter) Write(p []byte) (int, error) {
	if r.stuck {
		return 0, outputError{errUnread}
	}
	done := make(chan error, 1)
	go func(p []byte) {
		_, err := r.to.Write(p)
		done <- err
	}(bytes.Clone(p)) // the caller may reuse p after an abandoned write
	var err error
	select {
	case err = <-done:
	case <-r.stop:
		select {
		case err = <-done:
		case <-time.After(writeGraceTimeout):
			r.stuck, err = true, errUnread
		}
	}
	if err != nil {
		return 0, outputError{err}
	}
	return len(p), nil
}

// stdinReader reads from stdin, where a read can block indefinitely. When the command is
// interrupted, the current read returns and all later reads fail.
type stdinReader struct {
	from io.Reader
	ctx  context.Context
}

// Read implements io.Reader.
func (in *stdinReader) Read(p []byte) (int, error) {
	if in.ctx.Err() != nil {
		return 0, in.ctx.Err()
	}
	type result struct {
		n   int
		err error
	}
	// Read into a private buffer, because an abandoned read must not write to p after Read has
	// returned.
	done, own := make(chan result, 1), make([]byte, len(p))
	go func() {
		n, err := in.from.Read(own)
		done <- result{n, err}
	}()
	select {
	case r := <-done:
		return copy(p, own[:r.n]), r.err
	case <-in.ctx.Done():
		return 0, in.ctx.Err()
	}
}

var errUnread = errors.New("standard output is not being read")

// outputError reports that the command could not write its result to stdout.
type outputError struct{ cause error }

func (e outputError) Error() string {
	cause := e.cause
	if file, ok := errors.AsType[*fs.PathError](cause); ok {
		cause = file.Err
	}
	return "cannot write the result: " + cause.Error()
}

func (e outputError) Unwrap() error { return e.cause }
