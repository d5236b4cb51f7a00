package client

// minWindow is the number of answers that even an overloaded leader applies within a timeout.
const minWindow = 100

// sendWindow limits the acks or nacks of one partition that are in flight. A batch may time out
// because of its size, and resending all of it would then keep the leader overloaded forever. As in
// TCP's slow start, the window is small after a failure, and doubles with each round trip.
//
// The zero value has seen no failure, and is fully open.
type sendWindow int

func (w sendWindow) size() int {
	if w == 0 {
		return maxUpdates
	}
	return int(w)
}

// after returns the window that follows the response to a batch of n answers.
func (w sendWindow) after(n int, failed bool) sendWindow {
	if failed {
		return minWindow
	}
	return sendWindow(min(w.size()+n, maxUpdates))
}
