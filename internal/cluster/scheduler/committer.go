package scheduler

import (
	"sync"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/transport"
)

// save is the data that a turn wants to make durable, and everything that waits for it.
type save struct {
	worker *Worker
	batch  *logstore.Batch
	sync   bool
	late   outbox
	notify []Replica
	err    error // why the write failed
}

// Committer writes the batches of all workers of a node to the log store, in the order in which
// it gets them, with one sync for all that wait. Workers continue meanwhile, so a sync delays
// only the messages that depend on it. Replicas limit the data that waits here: see their
// type unsaved.
type Committer struct {
	transport transport.Transport
	fatal     func(error)

	mu     sync.Mutex
	queue  []*save
	taken  []*save // saves of the commit that is running
	spare  []*save
	late   int  // number of messages that wait in queue and taken
	busy   bool // a commit is running; stays true after a failure
	closed bool
	signal chan struct{} // capacity 1
	done   chan struct{}
	failed error // first error of the log store; after it, nothing is written or sent any more (S6)
}

// maxLateMessages is how many messages may wait for saves before those of further turns are dropped. While
// a sync hangs, other nodes go on asking, and each question leaves an answer here. They ask again,
// as if it had been lost on the way.
const maxLateMessages = 1 << 16

// NewCommitter returns a committer. It uses t to send the messages that waited for a save. It
// calls fatal once if the log store fails, and then the node must stop. Call Run or Commit.
func NewCommitter(t transport.Transport, fatal func(error)) *Committer {
	return &Committer{transport: t, fatal: fatal, signal: make(chan struct{}, 1), done: make(chan struct{})}
}

// submit accepts the save of a turn. Its batch is sealed. If the save writes nothing and
// nothing waits for it, submit completes it at once.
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

// Pending says whether something waits to be written. Simulators use it.
func (c *Committer) Pending() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.queue)+len(c.taken) > 0
}

// Take begins a commit of all waiting saves, unless one is running. Commit calls it. A
// simulator calls it earlier, because saves that arrive during a sync must wait for the next
// one.
func (c *Committer) Take() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.taken) == 0 {
		c.taken, c.queue, c.busy = c.queue, c.spare[:0], true
		c.spare = nil
	}
}

// Commit writes the saves that Take has chosen, with one sync if any needs one. Then it sends
// the messages that had to wait, and tells the workers.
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

// release sends the messages of a save and tells its worker.
func (c *Committer) release(s *save) {
	if s.err == nil {
		s.late.flush(c.transport)
	}
	s.worker.box.post(mail{saved: s})
}

// write writes the batches in order. A sync covers all earlier writes, so only the last write
// asks for one.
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

// commitRecovering calls Commit and treats a panic of the log store as an error.
func (c *Committer) commitRecovering() {
	defer func() {
		if cause := recover(); cause != nil && c.failed == nil {
			c.failed = fault.New(fault.Internal, "the log store can't go on: %v", cause)
			c.fatal(c.failed)
		}
	}()
	c.Commit()
}

// Close ends Run when everything is written. Close the workers first.
func (c *Committer) Close() {
	c.mu.Lock()
	c.closed = true
	c.mu.Unlock()
	wake(c.signal)
	<-c.done
}
