package subscription

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// isolationInterval is how often a request checks whether its node is isolated.
const isolationInterval = time.Second

// isolated reports whether the node reaches neither the system range's leader nor that of any
// subscription.
func (m *Manager) isolated() bool {
	respondedAt := clock.Mono(m.leaderRespondedAt.Load())
	return !m.store.InContact() && m.store.Clock().Coarse().Sub(respondedAt) > membertime.LeaderSilence
}

// UntilIsolated returns a context that ends if the node reaches no leader. Its cause is then an
// Unavailable error, on which clients move to another node. Two checks in a row must agree, so each
// request gets a chance to reach a leader, also right after a start or a pause of the node.
func (m *Manager) UntilIsolated(parent context.Context) (context.Context, context.CancelFunc) {
	return m.untilCutOff(parent, m.isolated, "any range")
}

// UntilWithoutCatalogue is like UntilIsolated, for a request that needs the system range.
func (m *Manager) UntilWithoutCatalogue(parent context.Context) (context.Context, context.CancelFunc) {
	return m.untilCutOff(parent, func() bool { return !m.store.InContact() }, "the system range")
}

func (m *Manager) untilCutOff(
	parent context.Context, cutOff func() bool, from string,
) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(parent)
	first := time.AfterFunc(isolationInterval, func() {
		tick := time.NewTicker(isolationInterval)
		defer tick.Stop()
		for checks := 0; ctx.Err() == nil; {
			checks++
			if !cutOff() {
				checks = 0
			}
			if checks == 2 {
				cancel(fault.New(fault.Unavailable, "node %d cannot reach the leader of %s", m.store.Node(), from).
					WithRemedy("use another node, or run `almanac cluster status`"))
			}
			select {
			case <-ctx.Done():
			case <-tick.C:
			}
		}
	})
	return ctx, func() {
		first.Stop()
		cancel(nil)
	}
}

// IsolationOr returns the error with which UntilIsolated has ended ctx, and otherwise err.
func IsolationOr(ctx context.Context, err error) error {
	if cause := context.Cause(ctx); cause != nil && fault.KindOf(cause) == fault.Unavailable {
		return cause
	}
	return err
}
