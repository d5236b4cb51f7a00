package updates

// MinWindow is the number of answers that even an overloaded leader applies within a timeout.
const MinWindow = 100

// Window limits the acks or nacks of one partition that are in flight. A batch may time out
// because of its size, and resending all of it would then keep the leader overloaded forever. As in
// TCP's slow start, the window is small after a failure, and doubles with each round trip.
//
// The zero value has seen no failure, and is fully open.
type Window int

// Size returns the number of answers that may be in flight.
func (w Window) Size() int {
	if w == 0 {
		return maxUpdates
	}
	return int(w)
}

// After returns the window that follows the response to a batch of n answers.
func (w Window) After(n int, failed bool) Window {
	if failed {
		return MinWindow
	}
	return Window(min(w.Size()+n, maxUpdates))
}
