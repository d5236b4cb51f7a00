package router

import (
	"context"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// If placement does not respond, a catalogue change has an unknown outcome, whereas a read-only
// request has changed nothing.
func TestCallPlacementWithoutResponse(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, tap, _ := newRouter(t)
		r.opts.System = func() base.RangeDescriptor { return desc(base.SystemRange, "a", "b", 1) }
		leads := true
		tap.answer = func(c *wire.Call) {
			if c.Method == wire.MethodReadIndex && leads {
				r.peers.Receive(1, []wire.Message{{Reply: &wire.Reply{ID: c.ID}}})
			}
		}
		for _, x := range []struct {
			req  wire.PlacementRequest
			kind fault.Kind
		}{
			{wire.PlacementRequest{CreateTopic: &wire.CreateTopic{Name: "t"}}, fault.UnknownOutcome},
			{wire.PlacementRequest{CreateTopic: &wire.CreateTopic{Name: "t", IfNotExists: true}}, fault.UnknownOutcome},
			{wire.PlacementRequest{DeleteTopic: &wire.DeleteTopic{Name: "t"}}, fault.UnknownOutcome},
			{wire.PlacementRequest{Reports: true}, fault.Deadline},
		} {
			ctx, cancel := context.WithTimeout(t.Context(), 30*time.Millisecond)
			if _, err := r.CallPlacement(ctx, &x.req); fault.KindOf(err) != x.kind {
				t.Errorf("%+v: %v", x.req, err)
			}
			cancel()
		}
		// A node that does not even say that it leads gets no change to make.
		leads = false
		ctx, cancel := context.WithTimeout(t.Context(), 30*time.Millisecond)
		defer cancel()
		if _, err := r.CallPlacement(ctx,
			&wire.PlacementRequest{DeleteTopic: &wire.DeleteTopic{Name: "t"}}); fault.KindOf(err) != fault.Deadline {
			t.Errorf("never sent: %v", err)
		}
	})
}

// A caller that times out receives placement's own reason for rejecting the request.
func TestCallPlacementReportsCauseOnTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, tap, _ := newRouter(t)
		r.opts.System = func() base.RangeDescriptor { return desc(base.SystemRange, "a", "b", 1) }
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		tap.answer = func(c *wire.Call) {
			f := fault.New(fault.Unavailable, "only 1 of 3 nodes is alive").WithRemedy("bring nodes back")
			r.peers.Receive(1, []wire.Message{{Reply: &wire.Reply{ID: c.ID, Fault: f}}})
		}
		_, err := r.CallPlacement(ctx, &wire.PlacementRequest{CreateTopic: &wire.CreateTopic{Name: "t"}})
		if f := fault.As(err); f == nil || f.Kind != fault.Unavailable || !strings.Contains(f.Text, "1 of 3") ||
			f.Remedy != "bring nodes back" {
			t.Errorf("%v", err)
		}
	})
}
