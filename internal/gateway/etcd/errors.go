package etcd

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
)

// StatusOf converts an error into a form that etcd clients recognize. Those clients compare error
// texts, so StatusOf replaces an error with its etcd equivalent if there is one. Other errors keep
// their message and remedy. If the caller's deadline has expired or the caller has disconnected,
// StatusOf returns the corresponding gRPC error.
//
// A client must not conclude that a write failed when the write may have been applied. The kinds
// UnknownOutcome and Deadline therefore map to etcd's "request timed out" errors. etcd also uses
// those errors for an unknown outcome.
func StatusOf(ctx context.Context, err error) error {
	if cause := ctx.Err(); cause != nil {
		return status.FromContextError(cause).Err()
	}
	if _, ok := status.FromError(err); ok && !errors.As(err, new(*fault.Error)) {
		return err
	}
	if errors.Is(err, context.DeadlineExceeded) { // the server's own timeout; see withTimeout
		return rpctypes.ErrGRPCTimeout
	}
	if errors.Is(err, auth.ErrAwaitsRestore) { // "no leader" would mislead, and end the client's watches
		return unavailable(err)
	}
	f := fault.As(err)
	// Use etcd's own errors here. An etcd client that has a password recognizes them, logs in and
	// retries.
	if f.Kind == fault.Unauthenticated {
		if auth.Token(ctx) == "" {
			return rpctypes.ErrGRPCUserEmpty
		}
		return rpctypes.ErrGRPCInvalidAuthToken
	}
	if lease.IsNotFound(err) {
		return rpctypes.ErrGRPCLeaseNotFound
	}
	if same, ok := etcdErrors[f.Kind]; ok {
		return same
	}
	code, ok := otherCodes[f.Kind]
	if !ok {
		code = codes.Internal
	}
	return status.Error(code, messageWithRemedy(f))
}

// readStatus is like StatusOf, but for reads. The two differ only for fault.TooLarge, which for a
// read means that the response is too large. etcd's error "request is too large" would be
// misleading, so readStatus keeps Almanac's message, which names the limit.
func readStatus(ctx context.Context, err error) error {
	if f := fault.As(err); f.Kind == fault.TooLarge && ctx.Err() == nil {
		return status.Error(codes.ResourceExhausted, messageWithRemedy(f))
	}
	return StatusOf(ctx, err)
}

// etcdErrors maps error kinds to their equivalent etcd errors.
var etcdErrors = map[fault.Kind]error{
	fault.NotFound:       rpctypes.ErrGRPCKeyNotFound,
	fault.Compacted:      rpctypes.ErrGRPCCompacted,
	fault.FutureRevision: rpctypes.ErrGRPCFutureRev,
	fault.TooLarge:       rpctypes.ErrGRPCRequestTooLarge,
	fault.DiskFull:       rpctypes.ErrGRPCNoSpace,
	fault.Busy:           rpctypes.ErrGRPCRequestTooManyRequests,
	fault.QuotaExceeded:  rpctypes.ErrGRPCNoSpace,
	fault.RateLimited:    rpctypes.ErrGRPCRequestTooManyRequests,
	fault.UnknownOutcome: rpctypes.ErrGRPCTimeoutDueToLeaderFail,
	fault.Deadline:       rpctypes.ErrGRPCTimeout,
	fault.Unavailable:    rpctypes.ErrGRPCNoLeader,
	fault.NotLeader:      rpctypes.ErrGRPCLeaderChanged,
	fault.RangeNotFound:  rpctypes.ErrGRPCLeaderChanged,
	fault.WrongRange:     rpctypes.ErrGRPCLeaderChanged,
	fault.Restamp:        rpctypes.ErrGRPCLeaderChanged,
	fault.Stopped:        rpctypes.ErrGRPCStopped,
	fault.Corrupt:        rpctypes.ErrGRPCCorrupt,
	fault.WrongCluster:   rpctypes.ErrGRPCClusterIDMismatch,

	fault.PermissionDenied: rpctypes.ErrGRPCPermissionDenied,
}

// otherCodes has the gRPC codes for error kinds that have no etcd equivalent. A kind that is in
// neither etcdErrors nor otherCodes maps to codes.Internal.
var otherCodes = map[fault.Kind]codes.Code{
	fault.Invalid:       codes.InvalidArgument,
	fault.AlreadyExists: codes.AlreadyExists,
	fault.CompareFailed: codes.FailedPrecondition,
	fault.Locked:        codes.Unavailable,
	fault.Uninitialized: codes.Unavailable,
	fault.Unimplemented: codes.Unimplemented,
	fault.Cancelled:     codes.Canceled,
	fault.CrossRange:    codes.FailedPrecondition,
	fault.Conflict:      codes.FailedPrecondition,
	fault.ItemRefused:   codes.FailedPrecondition,
}

func messageWithRemedy(f *fault.Error) string {
	if f.Remedy == "" {
		return f.Error()
	}
	return f.Error() + "; " + f.Remedy
}
