// Package lincheck checks the histories that tests record. It verifies that operations on single
// keys were linearizable, that transactions were strictly serializable, and that no event was lost,
// skipped, delivered early or delivered without being published. It is a black-box checker that
// uses only the observations of clients. Only tests use it.
package lincheck

import (
	"slices"
	"sync"
	"time"
)

// Recorder collects a history from many goroutines. Create it with NewRecorder.
type Recorder struct {
	now    func() time.Duration
	mu     sync.Mutex
	keys   []Operation
	txns   []Transaction
	events EventHistory
}

// NewRecorder returns an empty recorder. now returns monotonic time and must be safe for
// concurrent use. If it is nil, the recorder uses the clock of the process.
func NewRecorder(now func() time.Duration) *Recorder {
	if now == nil {
		start := time.Now()
		now = func() time.Duration { return time.Since(start) }
	}
	return &Recorder{now: now}
}

// Begin records that a client starts an operation. Call the returned function once, with the
// response. If it is never called, the outcome of the operation is unknown. A client may have only
// one operation in flight.
func (r *Recorder) Begin(client int, in Input) func(Output) {
	call := r.now()
	r.mu.Lock()
	i := len(r.keys)
	r.keys = append(r.keys, Operation{
		Client: client, Input: in, Output: Output{Unknown: true}, Call: call, Return: Forever,
	})
	r.mu.Unlock()
	return func(out Output) {
		at := r.now()
		r.mu.Lock()
		defer r.mu.Unlock()
		op := &r.keys[i]
		op.Output = out
		if !out.Unknown {
			op.Return = at
		}
	}
}

// Keys returns all operations so far, in the order in which they began.
func (r *Recorder) Keys() []Operation {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Clone(r.keys)
}

// Transacted records a transaction that has ended, and sets its return time to the current time.
func (r *Recorder) Transacted(t Transaction) {
	t.Return = r.now()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.txns = append(r.txns, t)
}

// Transactions returns all transactions so far, including single-key writes as transactions.
func (r *Recorder) Transactions() []Transaction {
	r.mu.Lock()
	defer r.mu.Unlock()
	all := slices.Clone(r.txns)
	for i := range r.keys {
		if t, ok := r.keys[i].Transaction(); ok {
			all = append(all, t)
		}
	}
	return all
}

// Now returns the recorder's monotonic time.
func (r *Recorder) Now() time.Duration { return r.now() }

// Published records an acknowledged publish.
func (r *Recorder) Published(p Publish) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.events.Publishes = append(r.events.Publishes, p)
}

// Attempted records a publish whose outcome is unknown.
func (r *Recorder) Attempted(a Attempt) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.events.Attempts = append(r.events.Attempts, a)
}

// Delivered records a delivery.
func (r *Recorder) Delivered(d Delivery) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.events.Deliveries = append(r.events.Deliveries, d)
}

// CursorSeen records the position of a group's cursor.
func (r *Recorder) CursorSeen(c Cursor) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.events.Cursors = append(r.events.Cursors, c)
}

// Acked records an ack that the cluster has confirmed.
func (r *Recorder) Acked(a Ack) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.events.Acks = append(r.events.Acks, a)
}

// Settling records that a member of an ordered group is about to ack an event, or to nack it for
// the last time.
func (r *Recorder) Settling(s Settling) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.events.Settlings = append(r.events.Settlings, s)
}

// Cancelled records a cancellation.
func (r *Recorder) Cancelled(c Cancel) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.events.Cancels = append(r.events.Cancels, c)
}

// Events returns the event history so far.
func (r *Recorder) Events() EventHistory {
	r.mu.Lock()
	defer r.mu.Unlock()
	return EventHistory{
		Publishes:  slices.Clone(r.events.Publishes),
		Attempts:   slices.Clone(r.events.Attempts),
		Deliveries: slices.Clone(r.events.Deliveries),
		Acks:       slices.Clone(r.events.Acks),
		Settlings:  slices.Clone(r.events.Settlings),
		Cancels:    slices.Clone(r.events.Cancels),
		Cursors:    slices.Clone(r.events.Cursors),
	}
}
