package results

import (
	"context"
	"fmt"
	"io"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

func TestPollerResendsEachJobOnlyAFewTimes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const jobs = 2000
		var sent, open atomic.Int32
		var finish sync.Map // by job
		r := NewPoller(func(
			ctx context.Context, _ Group, events []*almanacv1.EventRef, deliver func(*almanacv1.JobRecord),
		) error {
			sent.Add(int32(len(events)))
			open.Add(1)
			defer open.Add(-1)
			for i, e := range events {
				finish.Store(e.MessageId, func() { deliver(&almanacv1.JobRecord{Index: uint32(i), Key: e.MessageId}) })
			}
			<-ctx.Done()
			return ctx.Err()
		})
		for i := range jobs {
			id := fmt.Sprint(i)
			go func() {
				if record, err := r.Wait(t.Context(), Group{}, &almanacv1.EventRef{MessageId: id}); record.GetKey() != id {
					t.Errorf("job %s got %v, %v", id, record, err)
				}
			}()
			<-time.After(mergeDelay)
			synctest.Wait()
			if _, polled := finish.Load(id); !polled || open.Load() > maxSmallPolls+jobs/smallPollSize {
				t.Fatalf("job %s is polled: %v, with %d polls open", id, polled, open.Load())
			}
		}
		for _, f := range finish.Range {
			f.(func())()
			synctest.Wait()
		}
		if sent.Load() >= 20*jobs || open.Load() > 0 || len(r.groups) > 0 {
			t.Errorf("%d IDs were sent, and %d polls of %d groups remain", sent.Load(), open.Load(), len(r.groups))
		}
	})
}

func TestPollerRepeatsAPollUntilItFailsOrItsCallerLeaves(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ends := make(chan error, 2)
		r := NewPoller(func(ctx context.Context, _ Group, _ []*almanacv1.EventRef, _ func(*almanacv1.JobRecord)) error {
			select {
			case err := <-ends:
				return err
			case <-ctx.Done(): // Without this, synctest reports a deadlock.
				return nil
			}
		})
		ends <- nil
		ends <- io.EOF
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		for _, want := range []error{io.EOF, context.DeadlineExceeded} {
			if _, err := r.Wait(ctx, Group{}, nil); err != want {
				t.Errorf("got %v, want %v", err, want)
			}
		}
	})
}
