package scheduler

import (
	"runtime"
	"testing"
	"weak"
)

func TestMailboxKeepsNoHandledItem(t *testing.T) {
	b := newBench(t, Options{})
	b.add(1)
	b.settle()
	post := func() weak.Pointer[item] {
		sent := &item{b: b}
		b.w.Post(2, sent)
		return weak.Make(sent)
	}
	handled := post()
	b.settle()
	runtime.GC()
	if handled.Value() != nil {
		t.Error("the worker keeps an item that it has handled")
	}
	runtime.KeepAlive(b)
}

// A hypervisor can stop the clock between a round and a read, which that round must not confirm.
func TestIterationsHaveDistinctTimesWhileTheClockStands(t *testing.T) {
	b := newBench(t, Options{})
	b.w.Iterate()
	first := b.w.now
	if b.w.Iterate(); b.w.now <= first {
		t.Errorf("an iteration at %d follows one at %d", b.w.now, first)
	}
}
