package placement

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

const (
	// freezeTimeout is how long the nodes have to confirm a freeze.
	freezeTimeout = 3 * time.Second
	// mergeCallTimeout is the timeout of one command of a merge.
	mergeCallTimeout = time.Second
	// maxMergeAttempts limits how often a requested merge freezes its range.
	maxMergeAttempts = 5
)

// merge runs the steps of one merge (R3): align, freeze, confirm, commit and awaitCatalogue. Any
// failure leads to abort, which is safe at every step.
type merge struct {
	*term
	catalogue.Merge
	began    clock.Mono
	attempts int   // that were aborted
	aligning bool  // the right range has not been asked to freeze
	cause    error // why the merge was last aborted
}

// over reports whether the merge needs no further step, because it has left the catalogue or
// because another placement leader is responsible for it.
func (m *merge) over() bool {
	if m.Placement.term != m.term || m.merges.running[m.Right] != m {
		return true
	}
	if m.view.Catalogue.Merges.Get(catalogue.MergeKey(m.Right)) != nil {
		return false
	}
	delete(m.merges.running, m.Right)
	merged := m.view.Catalogue.Range(m.Right) == nil && m.view.Catalogue.Range(m.Left) != nil
	m.opts.Observe.MergeEnded(merged)
	if merged {
		m.opts.Logger.Info("merged two ranges", "range", m.Left, "right", m.Right)
	} else {
		m.opts.Logger.Warn("aborted a merge of two ranges", "range", m.Left, "right", m.Right, "err", m.cause)
		if m.Requested && m.cause != nil {
			m.merges.aborted = m
		}
	}
	m.planner.scheduleAt(m.now) // another merge may be waiting
	return true
}

// align waits until the planner has moved the right range's replicas to the left range's nodes.
func (m *merge) align(pass *allocator.Pass) {
	switch aligned, err := pass.Aligned(&m.Merge); {
	case err != nil:
		m.giveUp(err)
	case aligned && !m.merges.inFlux(m.Merge):
		m.aligning = false
		m.freeze(m.view.Catalogue.Range(m.Left), m.view.Catalogue.Range(m.Right))
	case m.now.Sub(m.began) > alignTimeout:
		m.giveUp(fault.New(fault.Deadline, "the replicas of range %d did not move within %v", m.Right, alignTimeout))
	}
}

// propose sends a command to the leader of a range, and passes on the outcome unless the merge is
// over by then.
func (m *merge) propose(id base.RangeID, h command.Header, body any, done func(error)) {
	m.proposeAt(m.view.Leader(id, m.now), id, h, body, mergeCallTimeout, func(_ *command.Result, err error) {
		if !m.over() {
			done(err)
		}
	})
}

func (m *merge) freeze(left, right *base.RangeDescriptor) {
	h := command.Header{Kind: command.KindFreeze, SpanEpoch: m.RightEpoch}
	m.propose(m.Right, h, &command.Freeze{LeftEpoch: m.LeftEpoch, ConfigEpoch: right.ConfigEpoch}, func(err error) {
		if err != nil {
			m.abort(err)
			return
		}
		m.confirm(left, right)
	})
}

// confirm waits for every node. A replica that has not applied the freeze could still serve reads
// under an old lease, and its node could not apply the merge.
func (m *merge) confirm(left, right *base.RangeDescriptor) {
	waiting, failed := len(left.Replicas), false
	request := wire.Encode(&wire.ConfirmFreeze{Left: m.Left, SpanEpoch: m.LeftEpoch, ConfigEpoch: left.ConfigEpoch})
	for _, r := range left.Replicas {
		m.call(r.Node, wire.MethodConfirmFreeze, m.Right, request, freezeTimeout, func(err error) {
			switch waiting--; {
			case failed || m.over():
			case err != nil:
				failed = true
				m.abort(fault.New(fault.Conflict, "node %d did not confirm in time that range %d is frozen: %s",
					r.Node, m.Right, fault.As(err).Text).WithRemedy("see `almanac cluster status`, and retry"))
			case waiting == 0:
				m.commit(left, right)
			}
		})
	}
}

func (m *merge) commit(left, right *base.RangeDescriptor) {
	h := command.Header{Kind: command.KindMerge, SpanEpoch: m.LeftEpoch}
	m.propose(m.Left, h, &command.Merge{Right: m.Right, ConfigEpoch: left.ConfigEpoch}, func(err error) {
		if err != nil {
			m.abort(err)
			return
		}
		merged := *left
		merged.Span.End, merged.SpanEpoch = right.Span.End, max(m.LeftEpoch, m.RightEpoch)+1
		m.noteDescriptors(merged)
		m.later(func(t *term) { t.follow(func(error) {}) })
		m.awaitCatalogue()
	})
}

// awaitCatalogue waits until the merge's record is gone.
func (m *merge) awaitCatalogue() {
	if !m.over() {
		m.after(pollInterval, m.awaitCatalogue)
	}
}

// abort ends the merge through the logs of both ranges. The right range may thaw only after the
// left range has ruled out the merge. A delayed Merge would otherwise give its keys two owners.
func (m *merge) abort(cause error) {
	switch kind := fault.KindOf(cause); {
	case fault.As(cause).Remedy == command.RestoringRemedy:
		cause = fault.New(fault.Invalid, "%s", fault.As(cause).Text).WithRemedy("retry when the restore has finished")
	case kind != fault.Invalid && kind != fault.Conflict: // a new attempt may succeed at once
		cause = fault.New(fault.Unavailable, "%s", fault.As(cause).Text)
	}
	m.cause = cause
	m.endEpoch(m.Left, m.LeftEpoch, func() { m.endEpoch(m.Right, m.RightEpoch, m.retry) })
}

// retry starts an aborted merge again at the new span epochs, if a user waits for it and the cause
// was transient. The planner starts automatic merges again by itself.
func (m *merge) retry() {
	if m.attempts++; !m.Requested || fault.KindOf(m.cause) != fault.Unavailable || m.attempts == maxMergeAttempts {
		m.removeRecord()
		return
	}
	m.later(func(*term) {
		if m.over() {
			return
		}
		m.LeftEpoch, m.RightEpoch = m.LeftEpoch+1, m.RightEpoch+1
		m.write([]mvcc.Op{putMerge(&m.Merge)}, func(_ base.Timestamp, err error) { m.aligning = err == nil })
	})
}

func putMerge(m *catalogue.Merge) mvcc.Op {
	return put(catalogue.MergeKey(m.Right), catalogue.MergeTable.Encode(m))
}

// endEpoch repeats AbortMerge until the range has applied it, and then calls next. If the merge has
// happened, the catalogue learns of it from the next heartbeat of the merged range's leader.
func (m *merge) endEpoch(id base.RangeID, epoch uint64, next func()) {
	m.propose(id, command.Header{Kind: command.KindAbortMerge}, &command.AbortMerge{SpanEpoch: epoch}, func(err error) {
		switch {
		case err == nil:
			next()
		case fault.KindOf(err) == fault.AlreadyExists:
			m.awaitCatalogue()
		default:
			m.after(resubmitDelay, func() { m.endEpoch(id, epoch, next) })
		}
	})
}

// giveUp ends a merge that has sent no command to its ranges.
func (m *merge) giveUp(cause error) {
	m.aligning, m.cause = false, cause
	m.removeRecord()
}

func (m *merge) removeRecord() {
	m.later(func(*term) {
		if !m.over() {
			m.write([]mvcc.Op{remove(base.PointSpan(catalogue.MergeKey(m.Right)))},
				func(base.Timestamp, error) { m.over() })
		}
	})
}
