package leaktest

import (
	"testing"
	"time"
)

func TestLeakCheckWaitsForSlowGoroutines(t *testing.T) {
	None(t)
	end := make(chan struct{})
	go func() { <-end }()
	if findLeaks(0) == nil {
		t.Error("a goroutine that stays is not found")
	}
	time.AfterFunc(time.Second, func() { close(end) }) // later than goleak waits for
	None(t)
}
