package workflow

import "github.com/almanacdb/almanac/client/internal/values"

// PassedByOldWorker reports whether a worker of 0.5.0 or earlier has stored the function's next
// call. The function has then acted on its latest value as that worker has decoded it.
func (a *Attempt) PassedByOldWorker() bool {
	next := a.replay.nextWithCalls()
	return next != nil && !next.Strict
}

// Decoding returns the rules with which the current run has started. Any goroutine may call it.
func (a *Attempt) Decoding() values.Decoding { return a.decoding }

// DecodingOf returns the rules for the value that the function is about to see, which must be the
// same in each replay. If workers of 0.5.0 would read another value, the attempt's further entries
// keep them from continuing the job.
func (a *Attempt) DecodingOf[T any](data []byte) values.Decoding {
	if a.decoding == values.Lenient || a.PassedByOldWorker() {
		return values.Lenient
	}
	a.converted = a.converted || values.Converts[T](data)
	return values.Strict
}
