package workflow

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"
)

// ErrTimeout is the cause of a context that has reached a time limit.
var ErrTimeout = errors.New("the job exceeded its time limit")

// Limit is the time limit of an attempt. It counts from the attempt's start. While steps without
// limits of their own run, it counts from their start, which parallel steps share. It rests while
// only other steps run, and counts from zero once the last step has ended. A nil Limit never
// expires.
type Limit struct {
	length  time.Duration
	expired chan struct{}

	mu                 sync.Mutex
	since              time.Time
	limited, unlimited int // the numbers of running steps
	over               bool
	timer              *time.Timer             // fires no later than the deadline, which only moves forward
	cancel             context.CancelCauseFunc // of the bound context, if there is one
}

// StartLimit starts to count. The caller must call Stop.
func StartLimit(length time.Duration) *Limit {
	l := &Limit{length: length, expired: make(chan struct{}), since: time.Now()}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.timer = time.AfterFunc(length, l.onTimer)
	return l
}

// Stop releases the timer. The limit does not expire afterwards.
func (l *Limit) Stop() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.over = true
	l.timer.Stop()
}

// Expired returns a channel that is closed when the limit expires.
func (l *Limit) Expired() <-chan struct{} {
	if l == nil {
		return nil
	}
	return l.expired
}

// Exceeded reports whether the limit has expired, even if its timer is late.
func (l *Limit) Exceeded() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.expireIfDue()
	select {
	case <-l.expired:
		return true
	default:
		return false
	}
}

// Err returns the error of an attempt that has exceeded the limit.
func (l *Limit) Err() error { return fmt.Errorf("%w of %v", ErrTimeout, l.length) }

// Deadline returns the time at which the limit expires, unless a step moves that.
func (l *Limit) Deadline() time.Time {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.deadline()
}

func (l *Limit) deadline() time.Time {
	if resting := l.limited > 0 && l.unlimited == 0; resting {
		return time.Now().Add(l.length)
	}
	return l.since.Add(l.length)
}

func (l *Limit) onTimer() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.expireIfDue()
	if !l.over {
		l.timer.Reset(time.Until(l.deadline()))
	}
}

func (l *Limit) expireIfDue() {
	if now := time.Now(); l.over || now.Before(l.deadline()) {
		return
	}
	l.over = true
	if l.cancel != nil {
		l.cancel(ErrTimeout)
	}
	close(l.expired)
}

// count adds n to the number of running steps that are like c.
func (l *Limit) count(c *Call, n int) {
	if l == nil {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.expireIfDue() // A step may notice its deadline before the timer does.
	if l.unlimited == 0 {
		l.since = time.Now()
	}
	if c.Timeout > 0 {
		l.limited += n
		return
	}
	l.unlimited += n
	if l.unlimited == 0 {
		l.since = time.Now()
	}
}

// Bind returns the one context that the limit ends. That has no deadline, because steps move it.
func (l *Limit) Bind(parent context.Context) (context.Context, context.CancelFunc) {
	inner, cancel := context.WithCancelCause(parent)
	bound := &boundContext{inner, make(chan struct{})}
	context.AfterFunc(inner, func() { close(bound.done) })
	l.mu.Lock()
	defer l.mu.Unlock()
	l.cancel = cancel
	if l.over {
		cancel(ErrTimeout)
	}
	return bound, func() { cancel(nil) }
}

// boundContext reports an expired limit as context.DeadlineExceeded. It needs its own channel, or
// derived contexts would bypass it, and report context.Canceled.
type boundContext struct {
	context.Context
	done chan struct{}
}

func (c *boundContext) Done() <-chan struct{} { return c.done }

func (c *boundContext) Err() error {
	err := c.Context.Err()
	if err == nil {
		return nil
	}
	<-c.done
	if errors.Is(context.Cause(c.Context), ErrTimeout) {
		return context.DeadlineExceeded
	}
	return err
}

// withDeadline adds the deadline of a running step to a context that the limit ends.
func (l *Limit) withDeadline(ctx context.Context) context.Context {
	if l == nil {
		return ctx
	}
	deadline := l.Deadline()
	if own, ok := ctx.Deadline(); ok && own.Before(deadline) { // Middleware may have set one.
		return ctx
	}
	return deadlineContext{ctx, deadline}
}

type deadlineContext struct {
	context.Context
	deadline time.Time
}

func (c deadlineContext) Deadline() (time.Time, bool) { return c.deadline, true }
