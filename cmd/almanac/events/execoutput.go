package events

import (
	"io"
	"os"
	"time"
)

const (
	// pipeTimeout is how long to wait for more output after a command has exited. Background
	// processes that the command started can keep its pipes open.
	pipeTimeout = time.Second
	// maxStderrBytes limits how much of the command's stderr is kept for a nack. The end of the
	// output is kept.
	maxStderrBytes = 512
	// maxPipeBytes exceeds the buffer size of a pipe. So if more bytes than this arrive after the
	// command has exited, a background process must have written them.
	maxPipeBytes = 2 << 20
)

// commandOutput forwards one output stream of the --exec command through a pipe. The pipe lets the
// command keep writing even if the destination is closed. Otherwise the command would fail, and a
// perfectly good event would be nacked.
type commandOutput struct {
	pipe      *os.File // the command writes here
	forwarded chan struct{}

	// The following fields are valid only after commandOutput.wait has returned.
	tail []byte // the last maxStderrBytes of the output
	err  error  // the first error from writing to the destination
}

// forwardOutput creates a pipe for a command's output, and starts copying from the pipe to w. The
// caller must close the channel `exited` when the command has exited.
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

// forward copies output from the channel `chunks` to w until the channel is closed. After the
// command has exited, forward waits at most pipeTimeout in total for more output. Time spent
// writing to w does not count toward that limit, so a slow w loses no output.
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
