package router

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// The cached leader outlives changes of the range's members. If that node has been shut down, it
// cannot redirect anyone, so only its first failure may cost an attempt.
func TestRouterForgetsALeaderThatLeftTheRange(t *testing.T) {
	bubble(t, func(t *testing.T, p *played) {
		p.r.routes.setLeader(5, 7)
		p.beginPut(0)
		p.fail(0, fault.New(fault.Unavailable, "node 7 cannot be reached"))
		pass(2 * maxPause)
		p.commit(1, 77)
		p.beginPut(0)
		p.commit(2, 78)
		if want := []base.NodeID{7, 2, 2}; !slices.Equal(p.tap.to, want) {
			t.Errorf("asked nodes %v, want %v", p.tap.to, want)
		}
	})
}
