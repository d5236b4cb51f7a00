package etcdimport

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync/atomic"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// The limits of a batch stay below the defaults of etcd's API.
const (
	maxBatchOps     = 128
	maxBatchBytes   = 512 << 10
	parallelBatches = 8
)

// importer makes the keys of the target equal to those of the source at one revision.
type importer struct {
	source, target *cluster
	prefix         string
	deletable      int // how many more keys the user has agreed to delete
	progress       func(keys uint64)
	warn           func(format string, args ...any)

	revision                  int64     // of the source
	lockKeys                  []keyPair // see writeLockKeys
	leases                    *leaseCopier
	written, deleted, skipped atomic.Int64
	unchanged                 int64
}

// header returns the response header of a linearizable read.
func (im *importer) header(ctx context.Context, c *cluster) (*pb.ResponseHeader, error) {
	r, err := call(ctx, c, c.kv.Range, &pb.RangeRequest{Key: prefixRequest(im.prefix).Key, CountOnly: true})
	return r.GetHeader(), err
}

// prepare reads the source's leases, and chooses the revision to copy. The leases come first,
// because they have no history and expire while their holders are stopped.
func (im *importer) prepare(ctx context.Context) (err error) {
	// Only the import's last step needs the permission `manage`, so try it before anything is
	// written. A compaction at revision 0 is authorized like any other, but changes nothing.
	if err := im.compact(ctx, 0); err != nil {
		return err
	}
	if im.leases, err = readLeases(ctx, im.source, im.target); err != nil {
		return err
	}
	source, err := im.header(ctx, im.source)
	if err != nil {
		return err
	}
	im.revision = source.GetRevision()
	target, err := im.header(ctx, im.target)
	sameCluster := err == nil && source.GetClusterId() == target.GetClusterId()
	if sameCluster && cmp.Or(im.target.keyspace, "default") == "default" {
		return cli.Usage(errors.New("--from and --endpoints name the same cluster"), "name etcd with --from")
	}
	if err != nil || im.prefix == "" {
		return err
	}
	for _, c := range [...]*cluster{im.source, im.target} {
		if first, err := c.newCursor(im.prefix, 0, true).peek(ctx); first != nil || err != nil {
			return err
		}
	}
	return &client.Error{
		Reason: client.ReasonNotFound, Message: "no key has the prefix " + cli.Printable([]byte(im.prefix)),
		Remedy: "check --prefix",
	}
}

// compare calls f for each key of either cluster in order. An argument is nil if its cluster lacks
// the key.
func (im *importer) compare(
	ctx context.Context, keysOnly bool, f func(source, target *mvccpb.KeyValue) error,
) error {
	source, target := im.source.newCursor(im.prefix, im.revision, keysOnly), im.target.newCursor(im.prefix, 0, keysOnly)
	for n := uint64(0); ; n++ {
		t, err := target.peek(ctx)
		if err != nil || t == nil && keysOnly { // a comparison of keys only looks for surplus ones
			return err
		}
		s, err := source.peek(ctx)
		if err != nil || s == nil && t == nil {
			return err
		}
		if s != nil && t != nil {
			if order := bytes.Compare(s.Key, t.Key); order < 0 {
				t = nil
			} else if order > 0 {
				s = nil
			}
		}
		if s != nil {
			source.advance()
		}
		if t != nil {
			target.advance()
		}
		if err := f(s, t); err != nil {
			return err
		}
		if n%1000 == 0 {
			im.progress(n)
		}
	}
}

// countSurplus returns the number of keys that only the target has, and the first of them.
func (im *importer) countSurplus(ctx context.Context) (n int, first []byte, err error) {
	err = im.compare(ctx, true, func(source, target *mvccpb.KeyValue) error {
		if source == nil {
			if n++; n == 1 {
				first = target.Key
			}
		}
		return nil
	})
	return n, first, err
}

func (im *importer) run(ctx context.Context) error {
	group, running := errgroup.WithContext(ctx)
	done := make(chan struct{})
	group.Go(func() error { return im.leases.keepAlive(running, done) })
	group.Go(func() error {
		for _, step := range [...]func(context.Context) error{im.copyLeases, im.copyKeys, im.writeLockKeys, im.finish} {
			if err := step(running); err != nil {
				return err
			}
		}
		close(done)
		return nil
	})
	return group.Wait()
}

// copyLeases comes before the target's keys are read. A lease from an earlier import could
// otherwise expire after its keys had been found unchanged.
func (im *importer) copyLeases(ctx context.Context) error {
	ids := maps.Clone(im.leases.ttls)
	if im.prefix != "" && len(ids) > 0 {
		clear(ids)
		for keys := im.source.newCursor(im.prefix, im.revision, false); ; keys.advance() {
			kv, err := keys.peek(ctx)
			if err != nil {
				return err
			}
			if kv == nil {
				break
			}
			ids[kv.Lease] = 0
		}
		delete(ids, 0)
	}
	return im.leases.grant(ctx, slices.Collect(maps.Keys(ids))...)
}

func (im *importer) copyKeys(ctx context.Context) error {
	writers, ctx := errgroup.WithContext(ctx)
	writers.SetLimit(parallelBatches)
	var batch []*pb.RequestOp
	size := 0
	flush := func() {
		ops := batch
		batch, size = nil, 0
		writers.Go(func() error { return im.write(ctx, ops) })
	}
	err := im.compare(ctx, false, func(source, target *mvccpb.KeyValue) error {
		op, err := im.difference(ctx, source, target)
		if op != nil {
			batch, size = append(batch, op), size+len(cmp.Or(source, target).Key)+len(source.GetValue())
		}
		if len(batch) == maxBatchOps || size >= maxBatchBytes {
			flush()
		}
		return cmp.Or(err, context.Cause(ctx))
	})
	if err == nil && len(batch) > 0 {
		flush()
	}
	return cmp.Or(writers.Wait(), err)
}

// difference returns the operation that makes a key of the target equal to the source's, or nil.
func (im *importer) difference(ctx context.Context, source, target *mvccpb.KeyValue) (*pb.RequestOp, error) {
	if source == nil {
		if im.deletable--; im.deletable < 0 {
			return nil, &client.Error{
				Reason: client.ReasonConflict, Remedy: "stop the programs that write to the keyspace",
				Message: "keys that etcd does not have were written during the import",
			}
		}
		return &pb.RequestOp{
			Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{Key: target.Key}},
		}, nil
	}
	if source.Lease != 0 {
		if err := im.leases.grant(ctx, source.Lease); err != nil { // in case it is younger than the list
			return nil, err
		}
	}
	switch p := (keyPair{source, target}); {
	case isLockKey(source):
		im.lockKeys = append(im.lockKeys, keyPair{proto.CloneOf(source), proto.CloneOf(target)})
	case p.equal():
		im.unchanged++
	default:
		return p.put(), nil
	}
	return nil, nil
}

// keyPair is a key of the source, and the same key of the target or nil.
type keyPair struct{ source, target *mvccpb.KeyValue }

func (p keyPair) equal() bool {
	return p.target != nil && p.source.Lease == p.target.Lease && bytes.Equal(p.source.Value, p.target.Value)
}

func (p keyPair) put() *pb.RequestOp {
	put := &pb.PutRequest{Key: p.source.Key, Value: p.source.Value, Lease: p.source.Lease}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: put}}
}

// write commits a batch. It halves a batch that is too large, until it finds the keys that are.
func (im *importer) write(ctx context.Context, ops []*pb.RequestOp) error {
	_, err := call(ctx, im.target, im.target.kv.Txn, &pb.TxnRequest{Success: ops})
	switch put := ops[0].GetRequestPut(); {
	case isTooLarge(err) && len(ops) > 1:
		if err := im.write(ctx, ops[:len(ops)/2]); err != nil {
			return err
		}
		return im.write(ctx, ops[len(ops)/2:])
	case isTooLarge(err) && put != nil:
		im.skipped.Add(1)
		im.warn("skipped the key %.200s, which is too large (key: %s, value: %s)", cli.Printable(put.Key),
			cli.ByteCount(uint64(len(put.Key))), cli.ByteCount(uint64(len(put.Value))))
		return nil
	case err != nil:
		return err
	}
	for _, op := range ops {
		if op.GetRequestPut() != nil {
			im.written.Add(1)
		} else {
			im.deleted.Add(1)
		}
	}
	return nil
}

// compact compacts the target, unless its history already begins at the revision or later.
func (im *importer) compact(ctx context.Context, revision int64) error {
	_, err := call(ctx, im.target, im.target.kv.Compact, &pb.CompactionRequest{Revision: revision})
	if errors.Is(err, rpctypes.ErrGRPCCompacted) {
		return nil
	}
	return err
}

// finish compacts the target. A watch that resumed at one of etcd's revisions would otherwise miss
// the deletions that preceded the import.
func (im *importer) finish(ctx context.Context) error {
	now, err := im.header(ctx, im.target)
	if err == nil {
		err = im.compact(ctx, now.GetRevision())
	}
	if err != nil {
		return err
	}
	// The copy is complete, so it does not matter if the source is gone by now.
	checking, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	if source, err := im.header(checking, im.source); err == nil && source.GetRevision() != im.revision {
		im.warn("etcd has advanced from revision %d to %d, by writes or by expired leases; "+
			"these changes were not imported", im.revision, source.GetRevision())
	}
	return nil
}
