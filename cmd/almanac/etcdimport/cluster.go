package etcdimport

import (
	"cmp"
	"context"
	"errors"
	"net/url"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/almanacdb/almanac/client"
)

// cluster is the source or the target of an import. Both are used through etcd's API, because only
// that can choose the ID of a lease.
type cluster struct {
	name     string
	isSource bool
	id       *atomic.Uint64 // the cluster ID in the first response
	kv       pb.KVClient
	leases   pb.LeaseClient
	keyspace string
	timeout  time.Duration // for each call, including its retries
	attempt  time.Duration // for one attempt; 0 means half of `timeout`, which leaves time to try another node
	close    func()
}

const (
	retryDelay       = 100 * time.Millisecond
	maxResponseBytes = 64 << 20
)

// openTarget returns a keyspace of the Almanac cluster, once it has read a key with the prefix.
func openTarget(
	ctx context.Context, c *client.Client, keyspace, prefix string, timeout time.Duration,
) (*cluster, error) {
	// Almanac's own API explains best why a cluster or keyspace cannot be used.
	_, err := c.WithKeyspace(keyspace).Get(ctx, []byte(prefix+"\x00"))
	return &cluster{
		name: "Almanac", kv: pb.NewKVClient(c.Conn()), leases: pb.NewLeaseClient(c.Conn()),
		keyspace: keyspace, timeout: timeout, id: new(atomic.Uint64),
	}, err
}

// call invokes an idempotent method, and retries temporary failures until the cluster's timeout.
func call[Q, R any](
	ctx context.Context, c *cluster, method func(context.Context, Q, ...grpc.CallOption) (R, error), request Q,
) (response R, err error) {
	in := ctx
	if c.keyspace != "" {
		in = metadata.AppendToOutgoingContext(ctx, "almanac-keyspace", url.PathEscape(c.keyspace))
	}
	for deadline := time.Now().Add(c.timeout); ; {
		bounded, cancel := context.WithTimeout(in, cmp.Or(c.attempt, c.timeout/2))
		response, err = method(bounded, request, grpc.MaxCallRecvMsgSize(maxResponseBytes))
		if cancel(); err == nil {
			return response, c.checkID(response)
		}
		if !isTemporary(err) || time.Now().After(deadline) || ctx.Err() != nil {
			return response, c.explain(ctx, err)
		}
		select {
		case <-time.After(retryDelay):
		case <-ctx.Done():
		}
	}
}

// checkID returns an error if the endpoints belong to several clusters, whose keys would be mixed.
func (c *cluster) checkID(response any) error {
	r, ok := response.(interface{ GetHeader() *pb.ResponseHeader })
	if !ok {
		return nil
	}
	if id := r.GetHeader().GetClusterId(); !c.id.CompareAndSwap(0, id) && c.id.Load() != id {
		return &client.Error{
			Reason: client.ReasonInvalid, Message: c.name + ": the endpoints belong to different clusters",
			Remedy: "list only the members of one cluster",
		}
	}
	return nil
}

func isTemporary(err error) bool {
	code := status.Code(err)
	return code == codes.Unavailable || code == codes.DeadlineExceeded || errors.Is(err, context.DeadlineExceeded) ||
		errors.Is(err, rpctypes.ErrGRPCRequestTooManyRequests)
}

// isTooLarge reports whether a request or its response exceeds a limit.
func isTooLarge(err error) bool { return client.ReasonOf(err) == client.ReasonTooLarge }

// callError is an error in the form that the command line prints, together with its gRPC status.
type callError struct {
	printed *client.Error
	status  error
}

func (e callError) Error() string   { return e.printed.Error() }
func (e callError) Unwrap() []error { return []error{e.printed, e.status} }

// explain adds the cluster's name, a reason and a remedy to the error of a call.
func (c *cluster) explain(ctx context.Context, err error) error {
	if err == nil {
		return nil
	}
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	s := status.Convert(err)
	if known := (rpctypes.EtcdError{}); errors.As(err, &known) {
		s = status.New(known.Code(), known.Error())
	}
	e := &client.Error{Reason: client.ReasonInvalid, Message: c.name + ": " + s.Message()}
	var sourceRemedy string
	switch err = s.Err(); {
	case isTemporary(err):
		e.Reason = client.ReasonUnavailable
		sourceRemedy = "check that etcd is running, check --from and its TLS flags, or raise --request-timeout"
	case errors.Is(err, rpctypes.ErrGRPCCompacted):
		e.Reason, sourceRemedy = client.ReasonCompacted, "keep other programs from compacting etcd during the import"
	case errors.Is(err, rpctypes.ErrGRPCNoSpace):
		e.Reason = client.ReasonDiskFull
	case s.Code() == codes.ResourceExhausted, errors.Is(err, rpctypes.ErrGRPCRequestTooLarge):
		e.Reason = client.ReasonTooLarge
	case s.Code() == codes.PermissionDenied && !c.isSource:
		e.Reason, e.Remedy = "permission_denied", "the command needs read and write on the keyspace, "+
			"and must own the leases that it finds there; an import also needs manage"
	case s.Code() == codes.PermissionDenied, s.Code() == codes.Unauthenticated,
		errors.Is(err, rpctypes.ErrGRPCUserEmpty), errors.Is(err, rpctypes.ErrGRPCAuthFailed):
		e.Reason, sourceRemedy = "permission_denied", "log in with --from-user, as a user who may read the keys"
	}
	if c.isSource {
		e.Remedy = sourceRemedy
	}
	return callError{e, err}
}
