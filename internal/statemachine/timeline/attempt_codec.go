package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// attemptFormat requires AttemptsLevel.
const attemptFormat = 1

// AppendExecution appends the encoding of an execution. Commands and records both use it.
func AppendExecution(b []byte, execution *Execution) []byte {
	b = codec.AppendNumbers(b, uint64(execution.StartedMS), uint64(execution.EndedMS))
	return codec.AppendBytes(b, execution.Worker)
}

// ReadExecution is the inverse of AppendExecution.
func ReadExecution(d *codec.Reader, execution *Execution) {
	*execution = Execution{StartedMS: readTime(d), EndedMS: readTime(d), Worker: d.Text()}
}

func appendAttempt(b []byte, a *Attempt) []byte {
	return codec.AppendBytes(AppendExecution(append(b, byte(a.Outcome)), &a.Execution), a.Error)
}

func readAttempt(d *codec.Reader, a *Attempt) {
	a.Outcome = AttemptOutcome(d.Byte())
	ReadExecution(d, &a.Execution)
	a.Error = d.Text()
	if a.Outcome < AttemptSucceeded || a.Outcome > AttemptCancelled {
		d.Fail("an attempt has the unknown outcome %d", a.Outcome)
	}
}

func appendFailedAttempt(b []byte, a *Attempt) []byte {
	return appendAttempt(append(b, attemptFormat), a)
}

func decodeFailedAttempt(pos base.Position, value []byte) (a Attempt, err error) {
	const what = "a failed attempt"
	d := codec.NewReader(value)
	d.Format(attemptFormat, what)
	readAttempt(&d, &a)
	if !a.Outcome.Failed() {
		d.Fail("a failed attempt must not have the outcome %d", a.Outcome)
	}
	if err := d.End(what); err != nil {
		return Attempt{}, corruptRecord(err, "cannot decode an attempt of the job at %v", pos)
	}
	return a, nil
}

func appendAttemptHistory(b []byte, h *attemptHistory) []byte {
	hasLast := h.last.Outcome != 0
	b = codec.AppendBool(codec.AppendNumbers(b, h.failed, h.failedBytes), hasLast)
	if !hasLast {
		return b
	}
	return appendAttempt(b, &h.last)
}

func readAttemptHistory(d *codec.Reader) attemptHistory {
	h := attemptHistory{failed: d.Uvarint(), failedBytes: d.Uvarint()}
	hasLast := d.Bool()
	if hasLast {
		readAttempt(d, &h.last)
	}
	return h
}
