package watch

func (w *Watch) countUnsent(n int) {
	w.unsentBytes += n
	w.stream.unsentBytes += n
}

// atLimit reports whether the watch has used up its own allowance for unsent changes.
func (w *Watch) atLimit() bool { return w.unsentBytes >= w.stream.hub.opts.MaxUnsentBytes }

// full reports whether the watch or its stream has no room for more changes.
func (w *Watch) full() bool { return w.atLimit() || w.stream.full() }

// account brings the stream's share of the memory pool up to date.
func (s *Stream) account() {
	if s.unsentBytes != s.heldBytes {
		s.hub.opts.Unsent.Hold(s.unsentBytes - s.heldBytes)
		s.heldBytes = s.unsentBytes
	}
}

// minBytes is the size of the unsent changes that a stream may have even if memory is short.
func (s *Stream) minBytes() int { return s.hub.opts.MaxUnsentBytes / 32 }

// full reports whether the stream has used up its memory for unsent changes. One stream may take a
// quarter of the pool.
func (s *Stream) full() bool {
	pool := s.hub.opts.Unsent
	if pool == nil {
		return false
	}
	if int64(s.unsentBytes) >= pool.Limit()/4 {
		return true
	}
	return s.unsentBytes >= s.minBytes() && pool.Full()
}
