package command

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// SetPolicy tells a range the policy of its topic. It has no effect if the range knows a later
// version. So it may be repeated.
type SetPolicy struct {
	Span   base.Span // of partitions in the range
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
		return Result{}, fault.New(fault.Invalid, "range %d belongs to no topic", a.state.Descriptor.Range)
	}
	if s.Policy.Version > a.state.Policy.Version {
		a.state.Policy = s.Policy
	}
	return Result{}, nil
}
