package client

import (
	"slices"
	"sync"
)

// abandonedCode lists the handler and the steps of one attempt that have ignored their time limits.
// Together, they keep one slot of the worker.
type abandonedCode struct {
	mu       sync.Mutex
	returned []<-chan struct{} // each is closed when its function returns
}

func (a *abandonedCode) add(returned <-chan struct{}) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.returned = append(a.returned, returned)
}

// running returns the channel of a function that has not returned yet, or nil.
func (a *abandonedCode) running() <-chan struct{} {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.returned = slices.DeleteFunc(a.returned, func(returned <-chan struct{}) bool {
		select {
		case <-returned:
			return true
		default:
			return false
		}
	})
	if len(a.returned) == 0 {
		return nil
	}
	return a.returned[0]
}

// wait reports whether all functions have returned before `stop` is closed.
func (a *abandonedCode) wait(stop <-chan struct{}) bool {
	for returned := a.running(); returned != nil; returned = a.running() {
		select {
		case <-returned:
		case <-stop:
			return false
		}
	}
	return true
}
