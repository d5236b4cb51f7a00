package grpcapi

import (
	"context"
	"time"
)

// workerIdleTime is how long a worker waits for another task before it exits.
const workerIdleTime = time.Second

// workerPool runs tasks on reused goroutines. Growing a new stack takes a tenth of a commit's CPU
// time. All streams share one pool, because a stream over HTTP lasts only for one batch of calls.
type workerPool struct {
	stopping context.Context
	tasks    chan func() // unbuffered, so that a send succeeds only if a worker is idle
}

func newWorkerPool(stopping context.Context) workerPool {
	return workerPool{stopping: stopping, tasks: make(chan func())}
}

// run passes a task to an idle worker, or to a new one. It never blocks.
func (p workerPool) run(task func()) {
	select {
	case p.tasks <- task:
	default:
		go p.work(task)
	}
}

func (p workerPool) work(task func()) {
	idle := time.NewTimer(workerIdleTime)
	defer idle.Stop()
	for {
		task()
		idle.Reset(workerIdleTime)
		select {
		case task = <-p.tasks:
		case <-idle.C:
			return
		case <-p.stopping.Done():
			return
		}
	}
}
