package steps

import (
	"sync"
	"time"
)

// progressInterval throttles a job's progress, because each update is a write to the log.
const progressInterval = 250 * time.Millisecond

// ProgressWriter writes the progress of one attempt. Its goroutine starts with the first value.
type ProgressWriter struct {
	mu      sync.Mutex
	closed  bool
	latest  chan []byte   // holds the value that is not written yet
	closing chan struct{} // closed by Flush
	running sync.WaitGroup
}

// Set replaces the value that `write` gets next.
func (p *ProgressWriter) Set(value []byte, write func([]byte)) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return errHandlerReturned()
	}
	if p.latest == nil {
		p.latest, p.closing = make(chan []byte, 1), make(chan struct{})
		p.running.Go(func() { p.run(write) })
	}
	select {
	case <-p.latest:
	default:
	}
	p.latest <- value
	return nil
}

func (p *ProgressWriter) run(write func([]byte)) {
	for value := range p.latest {
		write(value)
		select {
		case <-time.After(progressInterval):
		case <-p.closing:
		}
	}
}

// Used reports whether the attempt has set any progress.
func (p *ProgressWriter) Used() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.latest != nil
}

// Flush rejects further values, and waits until the last one is written.
func (p *ProgressWriter) Flush() {
	p.mu.Lock()
	p.closed = true
	p.mu.Unlock()
	if p.latest == nil {
		return
	}
	close(p.latest)
	close(p.closing)
	p.running.Wait()
}
