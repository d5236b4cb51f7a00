package etcdimport

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"strconv"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
)

// isLockKey reports whether a key may belong to a lock or an election. etcd's clients end such a
// key with the ID of its lease.
func isLockKey(kv *mvccpb.KeyValue) bool {
	return kv.Lease != 0 && (bytes.HasSuffix(kv.Key, strconv.AppendInt(nil, kv.Lease, 16)) ||
		bytes.HasSuffix(kv.Key, strconv.AppendInt(nil, kv.Lease, 10)))
}

// writeLockKeys creates the keys of locks and elections one by one, in the source's order. The
// oldest key holds the lock, so keys with the same create revision would all hold it.
func (im *importer) writeLockKeys(ctx context.Context) error {
	slices.SortStableFunc(im.lockKeys, func(a, b keyPair) int {
		return cmp.Compare(a.source.CreateRevision, b.source.CreateRevision)
	})
	rest := im.lockKeys
	for last := int64(0); len(rest) > 0 && rest[0].equal() && rest[0].target.CreateRevision > last; rest = rest[1:] {
		last = rest[0].target.CreateRevision
		im.unchanged++
	}
	for _, p := range rest {
		if p.target != nil && !p.equal() { // find out whether the key is too large, before it is deleted
			skipped := im.skipped.Load()
			if err := im.write(ctx, []*pb.RequestOp{p.put()}); err != nil {
				return err
			}
			if im.skipped.Load() > skipped {
				continue
			}
			im.written.Add(-1) // it is counted again below
		}
		if p.target != nil {
			_, err := call(ctx, im.target, im.target.kv.DeleteRange, &pb.DeleteRangeRequest{Key: p.target.Key})
			if err != nil {
				return err
			}
		}
		if err := im.write(ctx, []*pb.RequestOp{p.put()}); err != nil {
			return err
		}
	}
	return nil
}
