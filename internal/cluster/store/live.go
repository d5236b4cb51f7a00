package store

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// countTimeout limits how long the node waits to commit a range's new count of live bytes.
const countTimeout = 5 * time.Second

// liveCounter counts the live bytes of the ranges that this node leads. Live bytes are the size of
// the keys and their newest values. A range must be counted after a split or a restore. The
// counter works in the background, on one range at a time.
type liveCounter struct {
	busy   sync.Mutex // locked while a range is being counted
	closed atomic.Bool
}

// begin starts counting the live bytes of a range, unless another count is in progress. A count
// that fails keeps no progress, so the next call starts from the beginning.
func (c *liveCounter) begin(s *Store, r base.RangeID) {
	if !c.busy.TryLock() {
		return
	}
	s.opts.After(0, func() {
		defer c.busy.Unlock()
		h, count, err := s.state.CountLive(r, func() bool { return !c.closed.Load() })
		var env []byte
		if err == nil {
			env, err = command.Encode(h, count)
		}
		if err != nil {
			s.opts.Logger.Debug("cannot count the live bytes of a range", "range", r, "err", err)
			return
		}
		s.Propose(0, r, env, s.opts.Clock.Mono().Add(countTimeout), func(command.Result, error) {})
	})
}

// close aborts any count that is in progress, and prevents new counts from starting.
func (c *liveCounter) close() {
	c.closed.Store(true)
	c.busy.Lock()
}
