package httpapi

import (
	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
)

// writeMethods are the unary methods that bring new data. Acks, extensions, results and polls are
// not among them, because they finish the work that an overloaded node has already accepted.
var writeMethods = map[string]bool{
	almanacv1.Events_Publish_FullMethodName:      true,
	almanacv1.Events_Reschedule_FullMethodName:   true,
	almanacv1.Records_Signal_FullMethodName:      true,
	almanacv1.KV_Put_FullMethodName:              true,
	almanacv1.KV_Txn_FullMethodName:              true,
	almanacv1.Transactions_Commit_FullMethodName: true,
	"/etcdserverpb.KV/Put":                       true,
	"/etcdserverpb.KV/Txn":                       true,
}

const (
	// A small write costs about as much to refuse as to serve, so it has no limit of its own.
	maxSmallWriteBytes  = 4 << 10
	maxMediumWriteBytes = 64 << 10
	// assumedWriteBytes stands for the size of a large body whose length is not declared.
	assumedWriteBytes = 512 << 10
	// bodyCopies counts the body, the decoded message and the command that is built from it.
	bodyCopies = 3
)

// writeLimiter sheds load before it costs anything: it refuses a write by its size, before the body
// is buffered or decoded. Otherwise many producers would fill the memory for requests with bodies,
// and none would get the memory to finish. That is congestion collapse.
//
// Medium and large writes may each use a quarter of that memory, so that a flood of one size
// excludes neither the other size nor other calls. The limiter only decides which writes may start.
// They reserve their memory as it is needed, like all calls.
type writeLimiter struct {
	medium, large *admission.Pool // nil means no limit
	onReject      func()          // may be nil
}

func newWriteLimiter(memory *admission.MemoryLimiter) writeLimiter {
	if memory.Bytes == nil {
		return writeLimiter{}
	}
	share := memory.Bytes.Limit() / 4
	return writeLimiter{medium: admission.NewPool(share), large: admission.NewPool(share), onReject: memory.OnReject}
}

// admittedWrite is a write's part of a writeLimiter. The zero value has no part.
type admittedWrite struct {
	pool  *admission.Pool
	bytes int
}

// release is idempotent.
func (w *admittedWrite) release() {
	w.pool.Put(w.bytes)
	*w = admittedWrite{}
}

// admit admits a write, or returns a Busy error.
func (l *writeLimiter) admit(bodyBytes int64) (admittedWrite, error) {
	pool := l.medium
	if bodyBytes > maxMediumWriteBytes {
		pool = l.large
	}
	if pool == nil || bodyBytes <= maxSmallWriteBytes {
		return admittedWrite{}, nil
	}
	// One huge write on a slow link must leave room for others.
	n := int(min(bodyCopies*bodyBytes, pool.Limit()/2))
	if pool.Take(n) {
		return admittedWrite{pool, n}, nil
	}
	if l.onReject != nil {
		l.onReject()
	}
	return admittedWrite{}, fault.New(fault.Busy, "this node's memory budget for writes of this size is exhausted").
		WithRemedy("back off and retry, or give the node more memory with --memory")
}
