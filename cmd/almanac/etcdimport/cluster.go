package etcdimport

import (
	"context"
	"errors"
	"net/url"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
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
	kv       pb.KVClient
	leases   pb.LeaseClient
	keyspace string
	timeout  time.Duration // for each call, including its retries
	close    func()
}

const (
	retryDelay       = 100 * time.Millisecond
	maxResponseBytes = 64 << 20
)

// call invokes an idempotent method, and retries temporary failures until the cluster's timeout.
func call[Q, R any](
	ctx context.Context, c *cluster, method func(context.Context, Q, ...grpc.CallOption) (R, error), request Q,
) (response R, err error) {
	in := ctx
	if c.keyspace != "" {
		in = metadata.AppendToOutgoingContext(ctx, "almanac-keyspace", url.PathEscape(c.keyspace))
	}
	for deadline := time.Now().Add(c.timeout); ; {
		bounded, cancel := context.WithTimeout(in, c.timeout/2) // leaves time to try another node
		response, err = method(bounded, request, grpc.MaxCallRecvMsgSize(maxResponseBytes))
		if cancel(); !isTemporary(err) || time.Now().After(deadline) || ctx.Err() != nil {
			return response, c.explain(ctx, err)
		}
		select {
		case <-time.After(retryDelay):
		case <-ctx.Done():
		}
	}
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
		sourceRemedy = "check that etcd is running, and check --from and its TLS flags"
	case errors.Is(err, rpctypes.ErrGRPCCompacted):
		e.Reason, sourceRemedy = client.ReasonCompacted, "stop the programs that write to etcd or compact it"
	case errors.Is(err, rpctypes.ErrGRPCNoSpace):
		e.Reason = client.ReasonDiskFull
	case s.Code() == codes.ResourceExhausted, errors.Is(err, rpctypes.ErrGRPCRequestTooLarge):
		e.Reason = client.ReasonTooLarge
	case s.Code() == codes.PermissionDenied && !c.isSource:
		e.Reason, e.Remedy = "permission_denied", "the import needs read, write and manage on the keyspace"
	case s.Code() == codes.PermissionDenied, s.Code() == codes.Unauthenticated,
		errors.Is(err, rpctypes.ErrGRPCUserEmpty), errors.Is(err, rpctypes.ErrGRPCAuthFailed):
		e.Reason, sourceRemedy = "permission_denied", "log in with --from-user, as a user who may read the keys"
	}
	if c.isSource {
		e.Remedy = sourceRemedy
	}
	return callError{e, err}
}

// cursor reads the keys with a prefix in order, page by page, at one revision.
type cursor struct {
	cluster *cluster
	request *pb.RangeRequest // for the next page; nil after the last
	page    []*mvccpb.KeyValue
}

// Pages start small, and grow to about pageBytes. etcd counts all remaining keys for each page.
const (
	firstPageKeys = 16
	maxPageKeys   = 10_000
	pageBytes     = 4 << 20
)

// prefixRequest returns a read of all keys with a prefix.
func prefixRequest(prefix string) *pb.RangeRequest {
	r := &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix))}
	if prefix == "" {
		r.Key = []byte{0}
	}
	return r
}

// newCursor returns a cursor at a revision, or at the current one if that is 0.
func (c *cluster) newCursor(prefix string, revision int64, keysOnly bool) *cursor {
	r := prefixRequest(prefix)
	r.Revision, r.KeysOnly, r.Limit = revision, keysOnly, firstPageKeys
	return &cursor{cluster: c, request: r}
}

// peek returns the current key, or nil after the last.
func (c *cursor) peek(ctx context.Context) (*mvccpb.KeyValue, error) {
	for len(c.page) == 0 && c.request != nil {
		r := c.request
		response, err := call(ctx, c.cluster, c.cluster.kv.Range, r)
		switch {
		case isTooLarge(err) && r.Limit > 1:
			r.Limit = max(r.Limit/16, 1)
		case errors.Is(err, rpctypes.ErrGRPCCompacted) && !c.cluster.isSource && r.Revision != 0:
			r.Revision = 0 // the import has not written the remaining keys yet
		case err != nil:
			return nil, err
		default:
			c.accept(response)
		}
	}
	if len(c.page) == 0 {
		return nil, nil
	}
	return c.page[0], nil
}

func (c *cursor) accept(response *pb.RangeResponse) {
	r, size := c.request, 0
	if c.page = response.Kvs; !response.More || len(c.page) == 0 {
		c.request = nil
		return
	}
	for _, kv := range c.page {
		size += len(kv.Key) + len(kv.Value)
	}
	r.Key = []byte(string(c.page[len(c.page)-1].Key) + "\x00")
	r.Limit = min(max(int64(len(c.page))*pageBytes/int64(size), 1), 4*r.Limit, maxPageKeys)
	if r.Revision == 0 {
		r.Revision = response.Header.GetRevision()
	}
}

func (c *cursor) advance() { c.page = c.page[1:] }
