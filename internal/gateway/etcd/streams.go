package etcd

import (
	"context"
	"errors"
	"slices"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/watch"
)

// The streams of watches and lease renewals outlive temporary faults. They cannot report those with
// StatusOf, because clientv3 takes "no leader" and "too many requests" for permanent errors.

const (
	// streamAttemptTimeout limits one attempt of an operation that a stream retries.
	streamAttemptTimeout = watch.StallTimeout / 2
	streamRetryDelay     = 50 * time.Millisecond
)

// Stop ends all streams and waits for locks, because clients would otherwise keep them open.
func (s *Server) Stop() { s.stop() }

// streamContext returns a context that also ends when the server stops.
func (s *Server) streamContext(ctx context.Context) (context.Context, context.CancelCauseFunc) {
	ctx, cancel := context.WithCancelCause(ctx)
	detach := context.AfterFunc(s.stopping, func() { cancel(fault.New(fault.Stopped, "the node is shutting down")) })
	return ctx, func(cause error) {
		detach()
		cancel(cause)
	}
}

// newSignal returns a channel, and a function that makes it ready without blocking.
func newSignal() (wake <-chan struct{}, signal func()) {
	c := make(chan struct{}, 1)
	return c, func() {
		select {
		case c <- struct{}{}:
		default:
		}
	}
}

// streamStatus returns the error for a stream whose context has ended.
func streamStatus(ctx context.Context) error {
	cause := context.Cause(ctx)
	switch _, isStatus := status.FromError(cause); {
	case errors.As(cause, new(*fault.Error)):
		return unavailable(cause)
	case isStatus:
		return cause
	}
	return status.FromContextError(cause).Err()
}

// unavailable returns an error after which clients reconnect, possibly to another node.
func unavailable(err error) error {
	return status.Error(codes.Unavailable, messageWithRemedy(fault.As(err)))
}

// StreamStatusOf converts the error with which a node rejects a new stream for lack of memory.
func StreamStatusOf(_ context.Context, err error) error { return unavailable(err) }

// requiresLeader reports whether the client wants its stream to end while there is no leader.
func requiresLeader(ctx context.Context) bool {
	values := metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey)
	return slices.Contains(values, rpctypes.MetadataHasLeader)
}

// NeedsResponseKey is the metadata key of a stream whose client sends one request and waits for the
// response, as those of the JSON gateway do.
const NeedsResponseKey = "almanac-needs-response"

// stopsRetrying reports whether a request on a stream must fail, instead of waiting for a leader.
func stopsRetrying(ctx context.Context, began time.Time) bool {
	return time.Since(began) >= watch.StallTimeout &&
		(requiresLeader(ctx) || len(metadata.ValueFromIncomingContext(ctx, NeedsResponseKey)) > 0)
}

// temporary reports whether an operation may succeed if it is retried.
func temporary(err error) bool {
	switch fault.KindOf(err) {
	case fault.Deadline, fault.Unavailable, fault.Busy, fault.UnknownOutcome, fault.NotLeader, fault.RangeNotFound,
		fault.WrongRange, fault.Stopped, fault.Cancelled:
		return true
	}
	return errors.Is(err, context.DeadlineExceeded)
}

// retryOnStream repeats an operation until it succeeds, fails permanently, or the stream must end.
func retryOnStream(ctx context.Context, operation func(context.Context) error) error {
	for began := time.Now(); ; {
		bounded, cancel := context.WithTimeout(ctx, streamAttemptTimeout)
		err := operation(bounded)
		cancel()
		switch {
		case !temporary(err):
			return err
		case stopsRetrying(ctx, began):
			return rpctypes.ErrGRPCNoLeader
		}
		select {
		case <-time.After(streamRetryDelay):
		case <-ctx.Done():
			return streamStatus(ctx)
		}
	}
}

// streamKeyspace is like selectedKeyspace, but retries temporary faults.
func (s *Server) streamKeyspace(ctx context.Context) (in *Server, name string, err error) {
	err = retryOnStream(ctx, func(ctx context.Context) (err error) {
		in, name, err = s.lookUpKeyspace(ctx)
		return err
	})
	if ctx.Err() != nil {
		return nil, name, streamStatus(ctx)
	}
	return in, name, keyspaceStatus(ctx, err)
}

// isKeyspaceError reports whether an error of streamKeyspace concerns the keyspace's name.
func isKeyspaceError(err error) bool {
	return status.Code(err) == codes.NotFound || status.Code(err) == codes.InvalidArgument
}
