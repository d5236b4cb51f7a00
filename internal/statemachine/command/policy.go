package command

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// SetPolicy is the command that gives a range its topic's policy. The range ignores the command
// unless the new policy has a higher version than its current one. This makes the command
// idempotent.
type SetPolicy struct {
	Span   base.Span // a span of partitions within the range
	Policy base.TopicPolicy
}

func encodeSetPolicy(s *SetPolicy) parts {
	return parts{writes: []base.Span{s.Span}, body: codec.AppendTopicPolicy(nil, &s.Policy)}
}

func decodeSetPolicy(d bodyDecoder) (*SetPolicy, error) {
	s := &SetPolicy{Span: d.next(&d.writes)}
	d.TopicPolicy(&s.Policy)
	return s, d.finish()
}

func applySetPolicy(a application, s *SetPolicy) (Result, error) {
	if a.state.Descriptor.Topic == 0 {
		return Result{}, fault.New(fault.Invalid,
			"cannot set a topic policy on range %d, which does not belong to a topic", a.state.Descriptor.Range)
	}
	if s.Policy.Version > a.state.Policy.Version {
		a.state.Policy = s.Policy
	}
	return Result{}, nil
}
