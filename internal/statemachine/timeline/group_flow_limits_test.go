package timeline

import (
	"bytes"
	"math"
	"testing"

	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
)

func TestPolicyEncodingGrowsOnlyWithFlowLimits(t *testing.T) {
	released := []byte{7, 1, 2, 3, 4, 10, 12, 8, 9, 1, 22}
	p := Policy{
		Version: 7, Mode: Shared, AckDeadlineMS: 1, MaxAttempts: 3, MaxDeliveries: 4, BackoffMS: 5, BackoffMaxMS: 6,
		Window: 8, RetryLimit: 9, Paused: true, DeadRetentionMS: 11,
	}
	if got := AppendPolicy(nil, &p); !bytes.Equal(got, released) {
		t.Errorf("the encoding is %v, want %v", got, released)
	}
	for _, p := range []Policy{
		{KeyInFlight: 2}, {MaxInFlight: 3, Paused: true}, {RateEvents: 1.0 / 3600}, {RetryLimitSet: true},
	} {
		r := codec.NewReader(AppendPolicy(nil, &p))
		if got := ReadPolicy(&r); got != p || r.End("a policy") != nil {
			t.Errorf("decoded %+v, want %+v", got, p)
		}
	}
}

func TestPolicyRejectsInvalidFlowLimits(t *testing.T) {
	for _, p := range []Policy{
		{RateEvents: -1}, {RateEvents: math.NaN()}, {RateEvents: math.Inf(1)}, {RateEvents: 1e-6},
		{MaxInFlight: 1_000_001}, {KeyInFlight: 1_000_001}, {Mode: Ordered, KeyInFlight: 2},
	} {
		if err := p.Check(); fault.KindOf(err) != fault.Invalid {
			t.Errorf("%+v: got %v", p, err)
		}
	}
	if err := (Policy{Mode: Ordered, KeyInFlight: 1, RateEvents: 1.0 / 86400}).Check(); err != nil {
		t.Error(err)
	}
}
