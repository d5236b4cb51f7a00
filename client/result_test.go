package client

import (
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/results"
)

func TestAwaitAllLeavesASilentNodeAndFetchesNoResultTwice(t *testing.T) {
	var streams atomic.Int32
	hang := grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(stream)
		if method == almanacv1.Records_AwaitAll_FullMethodName && streams.Add(1) > 1 {
			_ = stream.SendMsg(&almanacv1.RecordsAwaitResponse{Records: []*almanacv1.JobRecord{{}}})
		}
		<-stream.Context().Done()
		return stream.Context().Err()
	})
	f := &slowEvents{options: []grpc.ServerOption{hang}}
	f.run(t, func(t *testing.T, s *Subscription, _ *Event) {
		began := time.Now()
		var arrivals []time.Duration
		deliver := func(*almanacv1.JobRecord) { arrivals = append(arrivals, time.Since(began).Round(time.Second)) }
		err := s.c.awaitAll(within(t, time.Minute), results.Group{}, []*almanacv1.EventRef{{}, {}}, deliver)
		if err != nil || !slices.Equal(arrivals, []time.Duration{resultSilenceTimeout}) {
			t.Errorf("results arrived after %v, and the poll ended with %v", arrivals, err)
		}
	})
}
