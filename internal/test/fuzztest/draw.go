package fuzztest

import (
	"reflect"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
)

// Records configures rapid.MakeCustom to generate records whose range descriptors are valid.
var Records = rapid.MakeConfig{
	Types: map[reflect.Type]*rapid.Generator[any]{reflect.TypeFor[base.RangeDescriptor](): descriptors.AsAny()},
}

// descriptors generates range descriptors whose term and roles are valid for their protocol,
// because decoders reject all others.
var descriptors = rapid.Custom(func(t *rapid.T) base.RangeDescriptor {
	d := rapid.Make[base.RangeDescriptor]().Draw(t, "range")
	roles := map[base.Protocol][]base.Role{
		base.ProtocolRaft:  {base.RoleVoter, base.RoleLearner, base.RoleDemoting},
		base.ProtocolChain: {base.RoleServing, base.RoleJoining, base.RoleOut, base.RoleOrphan},
	}[d.Protocol]
	for i := range d.Replicas {
		if roles != nil {
			d.Replicas[i].Role = rapid.SampledFrom(roles).Draw(t, "role")
		}
	}
	if d.Protocol != base.ProtocolChain {
		d.Term, d.Target = 0, 0
	}
	return d
})
