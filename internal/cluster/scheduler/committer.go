package scheduler

import (
	"sync"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/transport"
)

// save is the log store write of one worker iteration, together with the messages and replicas that
// wait for it.
type save struct {
	worker *Worker
	batch  *logstore.Batch
	sync   bool
	late   outbox
	notify []Replica
	err    error // set if the write failed
}

// Committer implements group commit for a node's log store. It writes the batches of all workers in
// submission order, with one fsync for all that are queued. Workers keep running meanwhile, so an
// fsync delays only the messages that depend on it. The queue has no size limit of its own;
// replicas bound it through replica.Options.Unsaved.
type Committer struct {
	transport transport.Transport
	fatal     func(error)

	mu     sync.Mutex
	queue  []*save
	taken  []*save // the saves of the commit in progress
	spare  []*save
	late   int  // number of messages waiting for the saves in queue and taken
	busy   bool // a commit is in progress; stays true after a failure
	closed bool
	signal chan struct{} // capacity 1
	done   chan struct{}
	failed error // first log store error; nothing is written or sent after it (S6)
}

// maxLateMessages limits the messages that wait for saves. Above it, the messages of further
// iterations are dropped. While an fsync hangs, other nodes keep sending requests, and each one
// queues a response here. Dropping a response is safe: its recipient retries as if the network had
// lost it.
const maxLateMessages = 1 << 16

// NewCommitter returns a committer that uses t to send the messages that waited for a save. If the
// log store fails, it calls fatal once, and the node must then stop. Drive it with Run or Commit.
func NewCommitter(t transport.Transport, fatal func(error)) *Committer {
	return &Committer{transport: t, fatal: fatal, signal: make(chan struct{}, 1), done: make(chan struct{})}
}

// submit queues a save, whose batch must be finalized. If the batch is empty and no earlier save is
// pending, submit completes the save immediately.
func (c *Committer) submit(s *save) {
	c.mu.Lock()
	idle := len(c.queue) == 0 && !c.busy
	if idle && s.batch.Empty() {
		c.mu.Unlock()
		c.release(s)
		return
	}
	if c.late >= maxLateMessages {
		s.late = outbox{}
	}
	c.late += s.late.size()
	c.queue = append(c.queue, s)
	first := len(c.queue) == 1
	c.mu.Unlock()
	if first {
		wake(c.signal)
	}
}

// Pending reports whether any save is queued or in progress. The simulator uses it.
func (c *Committer) Pending() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.queue)+len(c.taken) > 0
}

// Take moves all queued saves into a new commit, unless one is in progress. Commit calls it. The
// simulator calls it earlier, to model that saves that arrive during an fsync must wait for the
// next one.
func (c *Committer) Take() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.taken) == 0 {
		c.taken, c.queue, c.busy = c.queue, c.spare[:0], true
		c.spare = nil
	}
}

// Commit writes the saves that Take selected, with one fsync if any of them requires it. It then
// sends the messages that waited for them and notifies the workers.
func (c *Committer) Commit() {
	c.Take()
	saves := c.taken
	if c.failed == nil {
		c.write(saves)
	}
	late := 0
	for _, s := range saves {
		late += s.late.size()
		s.err = c.failed
		c.release(s)
	}
	clear(saves)
	c.mu.Lock()
	c.late -= late
	c.taken, c.spare, c.busy = nil, saves, c.failed != nil
	c.mu.Unlock()
}

// release sends the messages that waited for a save, and notifies the save's worker.
func (c *Committer) release(s *save) {
	if s.err == nil {
		s.late.flush(c.transport)
	}
	s.worker.box.post(mail{saved: s})
}

// write writes the batches in order. An fsync covers all earlier writes, so only the last write
// requests one.
func (c *Committer) write(saves []*save) {
	last, sync := -1, false
	for i, s := range saves {
		sync = sync || s.sync
		if !s.batch.Empty() {
			last = i
		}
	}
	for i, s := range saves[:last+1] {
		if err := s.batch.Write(sync && i == last); err != nil {
			c.failed = err
			c.fatal(err)
			return
		}
	}
}

// Run commits until Close is called. It is the committer's goroutine.
func (c *Committer) Run() {
	defer close(c.done)
	for {
		<-c.signal
		c.commitRecovering()
		c.mu.Lock()
		end := c.closed && len(c.queue) == 0
		c.mu.Unlock()
		if end {
			return
		}
	}
}

// commitRecovering calls Commit, and treats a panic in the log store as a fatal error.
func (c *Committer) commitRecovering() {
	defer func() {
		if cause := recover(); cause != nil && c.failed == nil {
			c.failed = fault.New(fault.Internal, "the log store panicked: %v", cause)
			c.fatal(c.failed)
		}
	}()
	c.Commit()
}

// Close waits until all queued saves are written and Run has returned. Close the workers first.
func (c *Committer) Close() {
	c.mu.Lock()
	c.closed = true
	c.mu.Unlock()
	wake(c.signal)
	<-c.done
}
