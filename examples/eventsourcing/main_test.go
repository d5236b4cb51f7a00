package main

import (
	"errors"
	"sync"
	"testing"

	"github.com/almanacdb/almanac/almanactest"
)

func TestConcurrentWithdrawalsDoNotOverdraw(t *testing.T) {
	t.Parallel()
	c, ctx := almanactest.Start(t).Client(), t.Context()
	if err := errors.Join(setUp(ctx, c), book(ctx, c, "ada", 100)); err != nil {
		t.Fatal(err)
	}
	var writers sync.WaitGroup
	for range 5 {
		writers.Go(func() {
			if err := book(ctx, c, "ada", -30); err != nil && !errors.Is(err, errOverdrawn) {
				t.Error(err)
			}
		})
	}
	writers.Wait()
	if balance, _, err := load(ctx, c, "ada"); balance != 10 || err != nil {
		t.Errorf("the balance is %d, %v", balance, err)
	}
}
