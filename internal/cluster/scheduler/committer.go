package scheduler

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/transport"
)

// save is one batched write to the log store. A worker produces it in one pass of its event loop.
// It also holds the messages and replicas that wait for the write to finish.
type save struct {
	worker *Worker
	batch  *logstore.Batch
	sync   bool
	late   outbox
	notify []Replica
	err    error // set if the write failed
}

// Committer implements group commit for a node's log store. It writes the batches of all workers in
// submission order, and all queued batches share one fsync.
//
// Workers keep running during an fsync. Only the messages that depend on the fsync have to wait.
// The queue has no size limit of its own, but the memory pool replica.Options.Unsaved bounds it.
type Committer struct {
	transport transport.Transport
	fatal     func(error)
	clock     clock.Clock
	synced    func(time.Duration)

	mu     sync.Mutex
	queue  []*save
	taken  []*save // the log writes of the group commit in progress
	spare  []*save
	late   int  // number of messages that wait for queued or in-progress log writes
	busy   bool // a commit is in progress; stays true after a failure
	closed bool
	signal chan struct{} // wakes Run; has a capacity of 1
	done   chan struct{}
	failed error // first log store error; nothing is written or sent after it (S6)

	began    atomic.Int64 // when the commit in progress began, as a clock.Mono; 0 if there is none
	lastSync atomic.Int64 // the duration of the last commit with an fsync, or of a slower one since
	syncedAt atomic.Int64 // when that commit ended
}

// syncMemory is how long the duration of an fsync says something about an idle disk.
const syncMemory = 5 * time.Second

// Delays returns the age of the commit in progress, and the duration of the last recent fsync.
func (c *Committer) Delays(now clock.Mono) (unfinished, last time.Duration) {
	if began := clock.Mono(c.began.Load()); began != 0 {
		unfinished = max(0, now.Sub(began))
	}
	if now.Sub(clock.Mono(c.syncedAt.Load())) < syncMemory {
		last = time.Duration(c.lastSync.Load())
	}
	return unfinished, last
}

// maxLateMessages limits the number of messages that wait for log writes. Once the limit is
// reached, further messages are dropped. The limit is needed because other nodes keep sending
// requests while an fsync hangs, and each request queues a response here. Dropping a response is
// safe: its recipient retries as if the network had lost it.
const maxLateMessages = 1 << 16

// NewCommitter returns a committer. The transport t sends the messages that had to wait for a log
// write. If the log store fails, the committer calls fatal once, and the node must then stop. Drive
// the committer with Run or Commit. It passes the duration of each fsynced commit to `synced`.
func NewCommitter(t transport.Transport, c clock.Clock, synced func(time.Duration), fatal func(error)) *Committer {
	return &Committer{
		transport: t, fatal: fatal, clock: c, synced: synced, signal: make(chan struct{}, 1), done: make(chan struct{}),
	}
}

// submit queues a log write. The caller must have finalized the write's batch. If the batch is
// empty and no earlier write is pending, the write completes immediately.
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

// Pending reports whether any log write is queued or in progress. The simulator uses it.
func (c *Committer) Pending() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.queue)+len(c.taken) > 0
}

// Take moves all queued log writes into a new group commit, unless a commit is already in progress.
// Commit normally calls Take itself.
//
// The simulator models a slow fsync by calling Take first and Commit later. Writes that arrive in
// between must wait for the next commit.
func (c *Committer) Take() {
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(c.taken) == 0 {
		c.taken, c.queue, c.busy = c.queue, c.spare[:0], true
		c.spare = nil
		c.began.Store(int64(c.clock.Coarse()))
	}
}

// Commit performs the log writes that Take selected, with at most one fsync. It then sends the
// messages that were waiting for those writes, and notifies the workers.
func (c *Committer) Commit() {
	c.Take()
	saves := c.taken
	if c.failed == nil {
		c.write(saves)
	}
	c.began.Store(0)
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

// release sends the messages that were waiting for a log write, and notifies the worker that
// submitted the write.
func (c *Committer) release(s *save) {
	if s.err == nil {
		s.late.flush(c.transport)
	}
	s.worker.box.post(mail{saved: s})
}

// write writes the batches in order. Only the last write requests an fsync, because that fsync also
// makes the earlier writes durable.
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
	if last >= 0 {
		c.recordDelay(sync)
	}
}

// recordDelay records how long the commit in progress has taken. One without an fsync can show that
// the disk is slow, but not that it has recovered.
func (c *Committer) recordDelay(synced bool) {
	now := c.clock.Coarse()
	took, last := c.Delays(now)
	if synced || took > last {
		c.lastSync.Store(int64(took))
		c.syncedAt.Store(int64(now))
	}
	if synced {
		c.synced(took)
	}
}

// Run commits queued log writes until Close is called. Call it on its own goroutine.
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

// Close waits until all queued log writes have completed and Run has returned. Close the workers
// first.
func (c *Committer) Close() {
	c.mu.Lock()
	c.closed = true
	c.mu.Unlock()
	wake(c.signal)
	<-c.done
}
