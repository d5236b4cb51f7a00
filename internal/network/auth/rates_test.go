package auth

import (
	"testing"
	"time"
	"unsafe"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

func TestMeterAdmitsTheLimitAndCarriesDebt(t *testing.T) {
	now := clock.Mono(time.Hour)
	g := New(Options{Mono: func() clock.Mono { return now }})
	install := func(r rbac.Rates) *Meter {
		g.Install(rbac.NewSnapshot(rbac.Rules{On: true}, []*rbac.User{{Name: "ann", Rates: r}}, nil, nil), now)
		return g.meterOf(&rbac.Caller{User: "ann"})
	}
	m, admitted := install(rbac.Rates{Requests: 100}), 0
	for range 10_000 {
		if now = now.Add(time.Millisecond); m.Admit(nil) == nil {
			admitted++
		}
	}
	if admitted < 1099 || admitted > 1101 {
		t.Errorf("%d requests were admitted in 10 s, want a burst of 100 and 1,000 more", admitted)
	}
	same := install(rbac.Rates{Requests: 100}) == m
	_ = m.Admit(nil) // uses the token that may have accrued since the last request
	if !same || m.Admit(nil) == nil {
		t.Error("another change of the records has refilled the bucket")
	}
	large := wrapperspb.Bytes(make([]byte, 2997))
	if err := install(rbac.Rates{Bytes: 1000}).Admit(large); err != nil {
		t.Fatal(err)
	}
	m.Charge(large)
	if f := fault.As(m.Admit(nil)); f == nil || f.Kind != fault.RateLimited || f.RetryAfterMS != 5001 {
		t.Errorf("after 6,000 bytes: %+v", f)
	}
	if install(rbac.Rates{}) != nil || m.Admit(large) != nil {
		t.Error("the limit was not removed")
	}
	if size := unsafe.Sizeof(*m); size > 128 { // the entry in the map takes at most 64 bytes more
		t.Errorf("a meter has %d bytes", size)
	}
}
