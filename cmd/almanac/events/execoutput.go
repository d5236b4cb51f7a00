package events

import (
	"io"
	"os"
	"time"
)

const (
	// pipeTimeout limits the wait for background processes that inherited the pipes of a command.
	pipeTimeout = time.Second
	// maxStderrBytes is how many bytes from the end of a command's stderr are kept as the error
	// text of a nack.
	maxStderrBytes = 512
	// maxPipeBytes is more than a pipe can buffer. If more than this many bytes arrive after the
	// command has exited, they must come from the command's background processes.
	maxPipeBytes = 2 << 20
)

// commandOutput forwards one output stream of the --exec command through a pipe. The pipe shields
// the command from a closed destination. Without it, the command would fail on its next write, and
// the event that it is processing would be nacked although nothing is wrong with that event.
type commandOutput struct {
	pipe      *os.File // the command writes here
	forwarded chan struct{}

	// These fields are valid after the method wait has returned.
	tail []byte // the last maxStderrBytes of the output
	err  error  // the first error from writing to the destination
}

// forwardOutput creates a pipe for a command's output, and starts copying from the pipe to w. The
// caller must close the channel when the command has exited.
func forwardOutput(w io.Writer, exited <-chan struct{}) (*commandOutput, error) {
	r, pipe, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	o, chunks := &commandOutput{pipe: pipe, forwarded: make(chan struct{})}, make(chan []byte)
	go readChunks(r, chunks)
	go func() {
		o.forward(w, chunks, exited)
		close(o.forwarded)
		// Keep draining the pipe instead of closing it. The command may have left a background
		// process, which would die if it wrote to a closed pipe.
		for chunk := range chunks {
			_, _ = w.Write(chunk)
		}
	}()
	return o, nil
}

// wait returns when everything that the command itself wrote has been forwarded.
func (o *commandOutput) wait() {
	_ = o.pipe.Close()
	<-o.forwarded
}

// forward copies output from the channel chunks to w until that channel is closed. After the
// command has exited, forward waits at most pipeTimeout in total for more output. The time spent
// writing to w does not count toward that limit, so no output is lost if w is slow.
func (o *commandOutput) forward(w io.Writer, chunks <-chan []byte, exited <-chan struct{}) {
	for running := true; running; {
		select {
		case chunk, open := <-chunks:
			if !open {
				return
			}
			o.write(w, chunk)
		case <-exited:
			running = false
		}
	}
	for timeLeft, bytesLeft := pipeTimeout, maxPipeBytes; bytesLeft > 0; {
		began := time.Now()
		select {
		case chunk, open := <-chunks:
			if !open {
				return
			}
			timeLeft, bytesLeft = timeLeft-time.Since(began), bytesLeft-len(chunk)
			o.write(w, chunk)
		case <-time.After(timeLeft):
			return
		}
	}
}

func (o *commandOutput) write(w io.Writer, chunk []byte) {
	o.tail = append(o.tail, chunk[max(0, len(chunk)-maxStderrBytes):]...)
	o.tail = o.tail[max(0, len(o.tail)-maxStderrBytes):]
	if o.err == nil {
		_, o.err = w.Write(chunk)
	}
}

// readChunks sends the contents of r to the channel. At the end, it closes both r and the channel.
func readChunks(r *os.File, chunks chan<- []byte) {
	defer close(chunks)
	defer r.Close()
	for {
		chunk := make([]byte, 32<<10)
		n, err := r.Read(chunk)
		if n > 0 {
			chunks <- chunk[:n]
		}
		if err != nil {
			return
		}
	}
}
