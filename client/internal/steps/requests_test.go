package steps

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/transport"
	"github.com/almanacdb/almanac/client/internal/wire"
	"github.com/almanacdb/almanac/internal/test/clienttest"
)

const concurrentJobs = 400

type heldJob struct {
	context.Context
	deliveryID string
}

func (j heldJob) DeliveryID() (string, error) { return j.deliveryID, nil }
func (heldJob) Lose() error                   { return nil }
func (heldJob) Advanced()                     {}

// runJobs runs jobs of two partitions at once, and returns the number of their requests, which
// `respond` answers. It uses one processor, so that the jobs meet before the first has sent.
func runJobs[Request, Response any](
	t *testing.T, respond func(context.Context, *Request, *Response) error, run func(*Record),
) int32 {
	server := clienttest.Start()
	defer server.Stop()
	var sent atomic.Int32
	intercept := grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, request, response any,
		conn *grpc.ClientConn, invoke grpc.UnaryInvoker, options ...grpc.CallOption,
	) error {
		if r, ok := request.(*Request); ok {
			sent.Add(1)
			return respond(ctx, r, response.(*Response))
		}
		return invoke(ctx, method, request, response, conn, options...)
	})
	dial := clienttest.Network{transport.DefaultEndpoint: server}.DialOption()
	pool, err := transport.Open(transport.Options{DialOptions: []grpc.DialOption{dial, intercept}})
	if err != nil {
		t.Fatal(err)
	}
	defer pool.Close()

	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	var requests Requests
	var jobs sync.WaitGroup
	for n := range concurrentJobs {
		event := wire.EventID{AckKey: wire.AckKey{Partition: uint32(n % 2)}, Sequence: uint64(n)}
		job := heldJob{t.Context(), fmt.Sprint(event.Partition)}
		jobs.Go(func() { run(&Record{Job: job, Pool: pool, Requests: &requests, Event: event}) })
	}
	jobs.Wait()
	return sent.Load()
}

func TestWritesShareRequestsOnlyWithinAPartition(t *testing.T) {
	// Partition 1 responds only after all jobs of partition 0 have stored their steps.
	var stored atomic.Int32
	healed := make(chan struct{})
	respond := func(ctx context.Context, r *almanacv1.RecordsWriteRequest, out *almanacv1.RecordsWriteResponse) error {
		for _, w := range r.Writes {
			if w.DeliveryId != r.Writes[0].DeliveryId {
				t.Error("a request has writes for both partitions")
			}
			out.Results = append(out.Results, &almanacv1.RecordWritten{Outcome: almanacv1.RecordOutcome(w.Value[0])})
		}
		if r.Writes[0].DeliveryId == "0" {
			return nil
		}
		select {
		case <-healed:
			return nil
		case <-ctx.Done():
			return status.FromContextError(ctx.Err()).Err()
		}
	}
	requests := runJobs(t, respond, func(r *Record) {
		want := almanacv1.RecordOutcome(1 + r.Event.Sequence%3)
		outcome, err := r.Write(r.Job, &almanacv1.RecordWrite{Value: []byte{byte(want)}})
		if outcome != want || err != nil {
			t.Errorf("job %d got %v, %v; want %v", r.Event.Sequence, outcome, err, want)
		}
		if r.Event.Partition == 0 && stored.Add(1) == concurrentJobs/2 {
			close(healed)
		}
	})
	if requests > concurrentJobs/2 {
		t.Errorf("%d writes took %d requests", concurrentJobs, requests)
	}
}

func TestLargeWritesShareNoRequest(t *testing.T) {
	respond := func(_ context.Context, _ *almanacv1.RecordsWriteRequest, out *almanacv1.RecordsWriteResponse) error {
		out.Results = []*almanacv1.RecordWritten{{}}
		return nil
	}
	requests := runJobs(t, respond, func(r *Record) {
		if _, err := r.Write(r.Job, &almanacv1.RecordWrite{Value: make([]byte, 10<<10)}); err != nil {
			t.Error(err)
		}
	})
	if requests != concurrentJobs {
		t.Errorf("%d writes took %d requests", concurrentJobs, requests)
	}
}

func TestReadsShareRequestsAndAskAgainForOmittedRecords(t *testing.T) {
	describe := func(sequence uint64, summary bool) string { return fmt.Sprint(sequence, summary) }
	respond := func(_ context.Context, r *almanacv1.RecordsLoadRequest, out *almanacv1.RecordsLoadResponse) error {
		for i, event := range slices.Backward(r.Events) {
			if i > 0 || len(r.Events) == 1 {
				record := &almanacv1.JobRecord{Index: uint32(i), Key: describe(event.Handle.Sequence, r.Summary)}
				out.Records = append(out.Records, record)
			}
		}
		return nil
	}
	requests := runJobs(t, respond, func(r *Record) {
		summary := r.Event.Sequence%3 == 0
		record, err := r.Read(r.Job, summary)
		if want := describe(r.Event.Sequence, summary); record.GetKey() != want {
			t.Errorf("got %v, %v; want the record %q", record, err, want)
		}
	})
	if requests > concurrentJobs/2 {
		t.Errorf("%d reads took %d requests", concurrentJobs, requests)
	}
}
