package transport

import (
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// Request IDs are unique, and start with the time that a server last reported, even if that time is
// earlier than a previous report.
func TestRequestIDsFollowClusterTime(t *testing.T) {
	r := newRequestIDs()
	seen := map[[2]uint64]bool{}
	for _, ms := range []int64{5_000_000, 5_000_000, 4_000_000, 4_000_001, 9_000_000} {
		r.observeTime(ms)
		for range 100 {
			id := &almanacv1.RequestId{}
			if e := r.assign(t.Context(), time.Time{}, nil, nil, MinLevel, id); e != nil {
				t.Fatal(e)
			}
			name := [2]uint64{id.GetClientId(), id.GetNumber()}
			if since := int64(id.GetNumber() >> counterBits); seen[name] || id.GetClientId() == 0 ||
				since < ms || since > ms+60_000 {
				t.Fatalf("%v begins with %d, the time is %d", name, since, ms)
			}
			seen[name] = true
		}
	}
}
