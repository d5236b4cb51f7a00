package grpcapi

import (
	"cmp"
	"slices"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/events"
)

// selectorOf validates a selector. It rejects whatever could select more than the caller intends.
func selectorOf(m *almanacv1.JobSelector) (s events.Selector, err error) {
	states, err := jobStatesOf(m.GetStates())
	if err != nil {
		return s, err
	}
	if err := cmp.Or(checkKnownFields(m), checkFilterValues(m)); err != nil {
		return s, err
	}
	onlyDead := len(states) == 1 && states[0] == events.JobDead
	if m.Number != nil && (m.Partition == nil || !onlyDead) {
		return s, fault.New(fault.Invalid, "a dead letter's number requires a partition, and dead as the only state")
	}
	if m.BlocksKey && !onlyDead {
		return s, fault.New(fault.Invalid, "selecting the jobs that block their keys requires dead as the only state")
	}
	s = events.Selector{
		States: states, Partition: partitionOf(m.Partition), Number: m.Number, ErrorContains: m.GetErrorContains(),
		ErrorPattern: m.ErrorPattern, FailedAfterMS: m.GetFailedAfterMs(), FailedBeforeMS: m.GetFailedBeforeMs(),
		BlocksKey: m.BlocksKey,
	}
	if s.FailedBeforeMS != 0 && s.FailedBeforeMS <= s.FailedAfterMS {
		return s, fault.New(fault.Invalid, "failed_before_ms must be later than failed_after_ms")
	}
	if states[0] == events.JobRetrying && (m.FailedAfterMs != nil || m.FailedBeforeMs != nil) {
		return s, errRetrying("the time of a failure")
	}
	s.Event, err = eventFilter(&almanacv1.EventFilter{
		FromMs: m.GetFromMs(), ToMs: m.GetToMs(), IdPrefix: m.GetIdPrefix(), OrderingKey: m.OrderingKey,
		Headers: m.Headers,
	})
	return s, err
}

func jobStatesOf(list []almanacv1.JobState) (states []events.JobState, err error) {
	for _, state := range list {
		if state < almanacv1.JobState_JOB_STATE_RUNNING || state > almanacv1.JobState_JOB_STATE_EXPIRED {
			return nil, fault.New(fault.Invalid, "%v is not a state of a job", state)
		}
		if !slices.Contains(states, events.JobState(state)) {
			states = append(states, events.JobState(state))
		}
	}
	if len(states) == 0 {
		return nil, fault.New(fault.Invalid, "the selector must have at least one state")
	}
	if len(states) > 1 && slices.Contains(states, events.JobRetrying) {
		return nil, errRetrying("other states")
	}
	if i := slices.IndexFunc(states, events.JobState.InRecords); i >= 0 && len(states) > 1 {
		return nil, fault.New(fault.Invalid, "the state %v cannot be combined with other states", states[i])
	}
	return states, nil
}

// rejectSucceeded validates the states of a count or a change.
func rejectSucceeded(m *almanacv1.JobSelector) error {
	for _, stated := range m.GetStates() {
		if state := events.JobState(stated); state.InRecords() {
			return fault.New(fault.Invalid, "%v jobs can be listed, but not counted or changed", state)
		}
	}
	return nil
}

func errRetrying(with string) error {
	return fault.New(fault.Invalid, "the state retrying cannot be combined with %s", with).
		WithRemedy("use the more precise states ready, backoff and snoozed")
}

// checkFilterValues rejects empty values, which probably come from variables that were not set.
func checkFilterValues(m *almanacv1.JobSelector) error {
	for _, ms := range []*int64{m.FromMs, m.ToMs, m.FailedAfterMs, m.FailedBeforeMs} {
		if ms != nil && *ms <= 0 {
			return fault.New(fault.Invalid, "the selector's times must be after 1970, but one is %d ms", *ms)
		}
	}
	var empty string
	switch {
	case m.IdPrefix != nil && *m.IdPrefix == "":
		empty = "id_prefix"
	case m.OrderingKey != nil && len(m.OrderingKey) == 0:
		empty = "ordering_key"
	case m.ErrorContains != nil && *m.ErrorContains == "":
		empty = "error_contains"
	default:
		return nil
	}
	return fault.New(fault.Invalid, "the selector's %s must not be empty", empty).
		WithRemedy("give the field a value, or omit it to select jobs without that filter")
}

// checkKnownFields rejects a message with a field of a later release, which may be a filter.
func checkKnownFields(m proto.Message) error {
	if len(m.ProtoReflect().GetUnknown()) == 0 {
		return nil
	}
	name := proto.MessageName(m).Name()
	return fault.New(fault.Unimplemented, "the %s has a field that this node does not know", name).
		WithRemedy("upgrade all nodes to the client's version")
}
