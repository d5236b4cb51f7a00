package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Env is the environment of one command: all that the command knows about its range. Each type that
// applies commands has its own copy, so a place that differs can override a rule by name.
type Env struct {
	v            storage.View
	clockMS      int64
	lead         base.Lead // see WithLead
	policy       *base.TopicPolicy
	rules        rules
	mayHaveLocks bool
	cancelled    *[]CancelResults // see ReportingCancels
	unblocked    *[]GroupKey      // see ReportingUnblocked
}

// NewEnv returns the environment of a command. `clock` is the range clock, which the command has
// already advanced, and `level` is the range's feature level. Commands check for the locks of
// transactions only if mayHaveLocks is set.
func NewEnv(v storage.View, clock base.Timestamp, policy *base.TopicPolicy, level uint32, mayHaveLocks bool) Env {
	return Env{v: v, clockMS: clock.Millis(), policy: policy, rules: rulesAt(level), mayHaveLocks: mayHaveLocks}
}

// WithLead returns an environment in which a jump of the range clock makes no data expire early.
func (e Env) WithLead(lead base.Lead) Env {
	e.lead = lead
	return e
}

// ReportingUnblocked returns an environment whose commands append the ordering keys that they
// unblock to a list, which may be nil. Any command that can cancel an event can unblock a key.
func (e Env) ReportingUnblocked(list *[]GroupKey) Env {
	e.unblocked = list
	return e
}

// ReportingCancels returns an environment whose commands append the events that they cancel as a
// side effect to a list.
func (e Env) ReportingCancels(list *[]CancelResults) Env {
	e.cancelled = list
	return e
}

// report tells the leader of an event that the command has cancelled as a side effect.
func (e *Env) report(p base.PartitionID, c Changed) {
	if e.cancelled != nil {
		*e.cancelled = append(*e.cancelled, CancelResults{p, []Changed{c}})
	}
}

// readOnly is a storage view for dry runs. It discards all writes.
type readOnly struct{ storage.Reader }

func (readOnly) Set(_, _ []byte) error { return nil }

func (readOnly) Delete([]byte) error { return nil }

func (readOnly) DeleteRange(_, _ []byte) error { return nil }
