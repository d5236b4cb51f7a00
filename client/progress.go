package client

import (
	"context"
	"fmt"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// progressInterval throttles a job's progress, because each update is a write to the log.
const progressInterval = 250 * time.Millisecond

// SetProgress replaces the progress of the job whose handler has the context ctx. The value may
// have 4 KiB as JSON, and [Records.Describe] returns it. SetProgress does not block. The worker
// writes the latest value up to four times per second, and before the attempt ends.
func SetProgress(ctx context.Context, value any) error {
	j, err := jobOf(ctx)
	if err != nil {
		return err
	}
	j.sub.c.warnIfLossy(value)
	data, err := encodeValue("the progress", value, maxProgressBytes)
	if err != nil {
		return unstorable(err)
	}
	if _, err := j.deliveryID(); err != nil {
		return err
	}
	return j.progress.set(j, data)
}

// progressWriter writes the progress of one attempt. Its goroutine starts with the first value.
type progressWriter struct {
	mu      sync.Mutex
	closed  bool
	latest  chan []byte   // holds the value that is not written yet
	closing chan struct{} // closed by flush
	running sync.WaitGroup
}

func (p *progressWriter) set(j *job, value []byte) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.closed {
		return errHandlerReturned()
	}
	if p.latest == nil {
		p.latest, p.closing = make(chan []byte, 1), make(chan struct{})
		p.running.Go(func() { p.run(j) })
	}
	select {
	case <-p.latest:
	default:
	}
	p.latest <- value
	return nil
}

func (p *progressWriter) run(j *job) {
	for value := range p.latest {
		w := &almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_PROGRESS, Value: value}
		if _, err := j.write(j.held, w); err != nil && j.held.Err() == nil {
			j.sub.c.warnOnce(fmt.Sprintf("cannot store the progress of a job of topic %q: %v", j.event.Topic, err))
		}
		select {
		case <-time.After(progressInterval):
		case <-p.closing:
		}
	}
}

func (p *progressWriter) used() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.latest != nil
}

// flush rejects further values, and waits until the last one is written.
func (p *progressWriter) flush() {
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
