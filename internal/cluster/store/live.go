package store

import (
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// countTimeout is the timeout for proposing the command that stores the result of counting a
// range's live bytes.
const countTimeout = 5 * time.Second

// liveCounter counts the live bytes (keys and their newest values) of the ranges that this node
// leads. It works in the background, on one range at a time. A count is needed for a new range and
// after a split.
type liveCounter struct {
	busy   sync.Mutex // held during a count
	closed atomic.Bool
}

// begin starts counting the live bytes of a range, unless another count is in progress. If the
// count fails, the next call starts over.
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

// close aborts the count in progress and prevents further ones.
func (c *liveCounter) close() {
	c.closed.Store(true)
	c.busy.Lock()
}
