package txn_test

import (
	"context"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/txn"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

// A slow transaction that reads keys of two ranges and writes one commits at its first attempt once
// it has reserved them, although other clients write those keys continuously.
func TestReservationPreventsStarvation(t *testing.T) {
	c := routertest.New(t, "m")
	stop, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	for n, k := range []string{"a", "b", "y", "z"} {
		wg.Go(func() {
			for i := 0; stop.Err() == nil; i++ {
				if _, err := c.Txns[n%2].Commit(stop, base.RequestAttempt{},
					&mvcc.Update{Writes: []mvcc.Write{put(k, strconv.Itoa(i))}}, nil); err != nil && stop.Err() == nil {
					t.Errorf("a put beside a turn: %v", err)
				}
			}
		})
	}
	all := []base.Span{{Start: logical("y"), End: logical("zz")}, {Start: logical("a"), End: logical("c")}}
	var first base.RequestID
	for round := range 3 {
		var by base.RequestAttempt
		if !c.Routers[0].AssignRequestID(&by.Request) {
			t.Fatal("the node knows no time")
		}
		if round == 0 {
			first = by.Request
		}
		reservation := &txn.Reservation{First: first, Request: by.Request, Spans: all}
		at, err := c.Txns[0].ReserveAndValidate(t.Context(), reservation)
		if err != nil {
			t.Fatal(err)
		}
		<-time.After(50 * time.Millisecond) // it reads and thinks
		u := &mvcc.Update{Snapshot: at, Reads: all, Writes: []mvcc.Write{put("a", "mine"), put("z", "mine")}}
		if _, err := c.Txns[0].Commit(t.Context(), by, u, nil); err != nil {
			t.Errorf("round %d: %v", round, err)
		}
		if err := c.Txns[1].ReleaseReservation(t.Context(), reservation); err != nil {
			t.Error(err)
		}
	}
}

// A reservation fails with a conflict if the read set has already changed.
func TestReservationReportsStaleReads(t *testing.T) {
	c := routertest.New(t, "m")
	at, _ := read(t, c, 0, 0, "a", "z")
	reservation := func() error {
		var by base.RequestAttempt
		if !c.Routers[0].AssignRequestID(&by.Request) {
			t.Fatal("the node knows no time")
		}
		req := &txn.Reservation{
			First: by.Request, Request: by.Request, Spans: []base.Span{point("a")}, Snapshot: at,
			Reads: []base.Span{point("a"), point("z")},
		}
		now, err := c.Txns[0].ReserveAndValidate(t.Context(), req)
		if err == nil && now <= at {
			t.Errorf("a turn moves the snapshot from %v to %v", at, now)
		}
		if err := c.Txns[0].ReleaseReservation(t.Context(), req); err != nil {
			t.Error(err)
		}
		return err
	}
	if err := reservation(); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Txns[0].Commit(t.Context(), base.RequestAttempt{}, &mvcc.Update{Writes: []mvcc.Write{put("z", "1")}},
		nil); err != nil {
		t.Fatal(err)
	}
	if err := reservation(); fault.KindOf(err) != fault.Conflict {
		t.Errorf("got %v, want a conflict", err)
	}
}

// If the lock wait queue of a range is full, further writes are retried until the transaction
// finishes, or fail with an error that states the length of the queue.
func TestWritesRetryWhenLockWaitQueueIsFull(t *testing.T) {
	// A write reports the error of its last attempt. In real time, a pause could let that attempt
	// find the queue empty, after the other writes have timed out.
	synctest.Test(t, overfillLockWaitQueue)
}

func overfillLockWaitQueue(t *testing.T) {
	c := routertest.New(t, "m")
	var by base.RequestAttempt
	if !c.Routers[0].AssignRequestID(&by.Request) {
		t.Fatal("the node knows no time")
	}
	reservation := &txn.Reservation{First: by.Request, Request: by.Request, Spans: []base.Span{point("a")}}
	if _, err := c.Txns[0].ReserveAndValidate(t.Context(), reservation); err != nil {
		t.Fatal(err)
	}
	const most, clients = 128, 160
	var wg sync.WaitGroup
	var mu sync.Mutex
	heard := map[fault.Kind]int{}
	write := func(within time.Duration) {
		for n := range clients {
			wg.Go(func() {
				ctx, cancel := context.WithTimeout(t.Context(), within)
				defer cancel()
				began := time.Now()
				_, err := c.Txns[n%2].Commit(ctx, base.RequestAttempt{},
					&mvcc.Update{Writes: []mvcc.Write{put("a", "x")}}, nil)
				if took := time.Since(began); err != nil && took < within/2 {
					t.Errorf("it was not tried again: %v after %v", err, took)
				}
				mu.Lock()
				defer mu.Unlock()
				if heard[fault.KindOf(err)]++; fault.KindOf(err) == fault.Busy &&
					!strings.Contains(err.Error(), strconv.Itoa(most)) {
					t.Errorf("it does not say how many wait: %v", err)
				}
			})
		}
	}
	write(1500 * time.Millisecond)
	wg.Wait()
	if heard[0] > 0 || heard[fault.Busy] == 0 {
		t.Errorf("beside the turn: %v", heard)
	}
	clear(heard)
	write(time.Minute)
	if err := c.Txns[0].ReleaseReservation(t.Context(), reservation); err != nil {
		t.Error(err)
	}
	if wg.Wait(); heard[0] != clients {
		t.Errorf("behind the turn: %v", heard)
	}
}
