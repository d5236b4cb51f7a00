package etcd

import (
	"context"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/route/watch"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// lockQueue holds the contenders for a lock or an election. Each one has the key NAME/LEASE, and
// the key with the lowest create revision is the holder's. etcd's package concurrency uses the same
// keys, so its clients share the queue. DESIGN.md says why the services do not run that package.
type lockQueue struct {
	*Server // bound to the caller's keyspace
	name    []byte
}

// queueKeys returns the keys of a queue in etcd's form.
func queueKeys(name []byte) (key, rangeEnd []byte) {
	prefix := fmt.Appendf(nil, "%s/", name)
	return prefix, base.PrefixEnd(prefix)
}

func contenderKey(name []byte, lease int64) []byte { return fmt.Appendf(nil, "%s/%x", name, lease) }

// openQueue returns the named queue in the keyspace that the client has selected.
func (s *Server) openQueue(ctx context.Context, name []byte) (*lockQueue, error) {
	if len(name) >= s.maxKey {
		return nil, rpctypes.ErrGRPCRequestTooLarge
	}
	in, _, err := s.selectedKeyspace(ctx)
	if err != nil {
		return nil, err
	}
	return &lockQueue{Server: in, name: name}, nil
}

// holderRequest returns the request that reads the first key of a queue.
func holderRequest(name []byte) *pb.RangeRequest {
	r := &pb.RangeRequest{SortTarget: pb.RangeRequest_CREATE, SortOrder: pb.RangeRequest_ASCEND, Limit: 1}
	r.Key, r.RangeEnd = queueKeys(name)
	return r
}

// readKeys performs reads of at most one key each, at the revision `at` or else the latest. It
// returns each read's key or nil, and the revision. It retries temporary faults.
func (q *lockQueue) readKeys(
	ctx context.Context, at base.Timestamp, requests ...*pb.RangeRequest,
) (found []*mvccpb.KeyValue, revision base.Timestamp, err error) {
	var results []mvcc.RangeResult
	_, releaseMemory := admission.Checkpoint(ctx)
	err = retryOnStream(ctx, func(ctx context.Context) (err error) {
		reads := make([]mvcc.Op, len(requests))
		for i, r := range requests {
			reads[i] = q.rangeOp(r)
		}
		results, revision, err = q.keys.Range(ctx, reads, at, false)
		if err != nil {
			releaseMemory()
		}
		return err
	})
	if err != nil {
		return nil, 0, err
	}
	found = make([]*mvccpb.KeyValue, len(results))
	for i := range results {
		if kvs := q.kvs(results[i].KVs); len(kvs) > 0 {
			found[i] = kvs[0]
		}
	}
	return found, revision, nil
}

// awaitChange waits for a change that one of the watches reports after a revision, and returns the
// revision of that change. It returns 0 if the changes are no longer stored, so that the caller
// reads the latest state.
func (q *lockQueue) awaitChange(
	ctx context.Context, after base.Timestamp, watches ...watch.Request,
) (base.Timestamp, error) {
	wake, signal := newSignal()
	updates := q.watches.NewStream(signal)
	defer updates.Close()
	for _, r := range watches {
		r.Now = after
		if _, _, err := updates.Watch(r); err != nil {
			return 0, err
		}
	}
	for {
		u, ok := updates.Next()
		switch {
		case !ok:
			select {
			case <-wake:
			case <-ctx.Done():
				return 0, streamStatus(ctx)
			}
		case len(u.Changes) > 0:
			return u.Changes[0].ModRevision, nil
		case fault.KindOf(u.Err) == fault.Compacted:
			return 0, nil
		case u.Err != nil:
			return 0, u.Err
		case u.Stalled && requiresLeader(ctx):
			return 0, rpctypes.ErrGRPCNoLeader
		}
	}
}
