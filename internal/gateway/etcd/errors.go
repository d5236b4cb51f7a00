package etcd

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
)

// StatusOf converts a fault into an error that etcd's clients know. They compare the text of
// errors, so if etcd has the same error, the fault loses its own text. Other faults keep their
// sentence and remedy. If the caller's time ran out or the caller went away, ctx shows that,
// and StatusOf returns gRPC's error for it.
//
// Clients must not believe that a write was not done if it may have been. So UnknownOutcome and
// Deadline become errors of etcd's "request timed out" family, after which the outcome is
// unknown in etcd too.
func StatusOf(ctx context.Context, err error) error {
	if cause := ctx.Err(); cause != nil {
		return status.FromContextError(cause).Err()
	}
	if _, ok := status.FromError(err); ok && !errors.As(err, new(*fault.Error)) {
		return err
	}
	if errors.Is(err, context.DeadlineExceeded) { // the time limit of this server, see within
		return rpctypes.ErrGRPCTimeout
	}
	f := fault.As(err)
	if f.Kind == fault.Unauthenticated { // after these errors, a client with a password logs in and tries again
		if auth.Token(ctx) == "" {
			return rpctypes.ErrGRPCUserEmpty
		}
		return rpctypes.ErrGRPCInvalidAuthToken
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

// readStatus converts faults of reads. etcd's error for "too large" is about the request, but
// here the answer is too large, so the error names that limit.
func readStatus(ctx context.Context, err error) error {
	if f := fault.As(err); f.Kind == fault.TooLarge && ctx.Err() == nil {
		return status.Error(codes.ResourceExhausted, messageWithRemedy(f))
	}
	return StatusOf(ctx, err)
}

// etcdErrors are the errors of etcd that say the same as a fault.
var etcdErrors = map[fault.Kind]error{
	fault.NotFound:       rpctypes.ErrGRPCKeyNotFound,
	fault.Compacted:      rpctypes.ErrGRPCCompacted,
	fault.FutureRevision: rpctypes.ErrGRPCFutureRev,
	fault.TooLarge:       rpctypes.ErrGRPCRequestTooLarge,
	fault.DiskFull:       rpctypes.ErrGRPCNoSpace,
	fault.Busy:           rpctypes.ErrGRPCRequestTooManyRequests,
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

// otherCodes are the gRPC codes of the faults that etcd does not have. A fault in neither table is
// Internal.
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
	fault.QuotaExceeded: codes.ResourceExhausted,
	fault.RateLimited:   codes.ResourceExhausted,
	fault.ItemRefused:   codes.FailedPrecondition,
}

func messageWithRemedy(f *fault.Error) string {
	if f.Remedy == "" {
		return f.Error()
	}
	return f.Error() + "; " + f.Remedy
}
