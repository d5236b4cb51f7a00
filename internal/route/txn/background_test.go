package txn

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestCloseWaitsForBackgroundWorkAndStartsNoMore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		txns, finished := &Transactions{background: newBackground()}, false
		txns.background.start(func() {
			<-txns.background.ctx.Done()
			<-time.After(time.Second) // a read of the engine that is still in progress
			finished = true
		})
		if txns.Close(); !finished {
			t.Error("Close returned before the work had finished")
		}
		txns.background.start(func() { t.Error("work started after Close") })
		synctest.Wait()
	})
}
