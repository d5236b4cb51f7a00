package main

import (
	"context"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"
)

func TestStopReturnsInTimeOnAStalledDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		began, stalled := time.Now(), make(chan struct{})
		defer close(stalled)
		stopWithin(stopTimeout, func(context.Context) { <-stalled }, slog.New(slog.DiscardHandler))
		if took := time.Since(began); took >= stopTimeout {
			t.Errorf("it took %v", took)
		}
	})
}
