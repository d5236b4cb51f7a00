package etcd

import (
	"cmp"
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/route/watch"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// implicitTTL is the time to live, in seconds, of the lease that a call gets if it names none.
const implicitTTL = 60

// errSessionExpired is etcd's error for a waiter whose key has been deleted.
var errSessionExpired = status.Error(codes.Unknown, "mutex: session is expired")

// contender is the place of one call of Lock or Campaign in a queue.
type contender struct {
	*lockQueue
	key   []byte
	lease int64
	// created is the key's create revision, which is the position in the queue. written is the
	// revision of this call's write, which is later if the key already existed.
	created, written int64
	request          base.RequestID // the ID of that write
}

// joinQueue writes the key of a contender. If an earlier call with the same lease has created the
// key, this call takes over its position.
func (s *Server) joinQueue(ctx context.Context, name []byte, lease int64, value []byte) (*contender, error) {
	q, err := s.openQueue(ctx, name)
	if err != nil {
		return nil, err
	}
	if lease == 0 {
		granted, err := (&leaseServer{Server: s}).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: implicitTTL})
		if err != nil {
			return nil, err
		}
		lease = granted.ID
	}
	c := &contender{lockQueue: q, key: contenderKey(name, lease), lease: lease}
	if err := c.write(ctx, value); err != nil {
		return nil, err
	}
	return c, nil
}

// write creates the contender's key, or else replaces the version that it has just read. A write
// that commits after the client has given up and retried thus leaves the retry's key alone.
func (c *contender) write(ctx context.Context, value []byte) error {
	put := &pb.PutRequest{Key: c.key, Value: value, Lease: c.lease}
	var existing mvcc.KeyValue
	for ctx.Err() == nil {
		c.created = int64(existing.CreateRevision)
		c.request = base.RequestID{}
		if err := c.keys.EnsureRequestID(ctx, &c.request); err != nil {
			return StatusOf(ctx, err)
		}
		txn := &mvcc.Txn{
			Compares: []mvcc.Compare{c.isWrittenAt(int64(existing.ModRevision))},
			Then:     []mvcc.Op{c.putOp(put)},
			Else:     []mvcc.Op{c.rangeOp(&pb.RangeRequest{Key: c.key, KeysOnly: true})},
		}
		// After a cancellation, the write could commit later than the withdrawal looks for it.
		result, header, err := c.commit(context.WithoutCancel(ctx), c.request, put, txn)
		if errors.Is(err, etcdErrors[fault.UnknownOutcome]) {
			c.withdraw()
		}
		if err != nil {
			return err
		}
		if result.Succeeded {
			c.recordWrite(header.Revision)
			return nil
		}
		existing = mvcc.KeyValue{}
		if found := result.Ops[0].Range.KVs; len(found) > 0 {
			existing = found[0]
		}
	}
	return StatusOf(ctx, ctx.Err())
}

func (c *contender) recordWrite(revision int64) {
	c.written = revision
	c.created = cmp.Or(c.created, revision)
}

// isWrittenAt compares the revision of the last write of the contender's key, which is 0 if the key
// does not exist.
func (c *contender) isWrittenAt(revision int64) mvcc.Compare {
	return mvcc.Compare{Span: c.span(c.key, nil), Target: mvcc.TargetMod, Relation: mvcc.Equal, Number: revision}
}

// acquire waits until the contender is the holder, and returns a revision at which it was. The wait
// also ends if the caller loses a permission, or the server stops. A failed contender withdraws.
func (c *contender) acquire(ctx context.Context, method string) (base.Timestamp, error) {
	needs := requiredGrants{keyspace: c.keyspaceName}
	needs.contend(c.name, c.lease)
	permitted, endWatch := c.authorizer.Watch(ctx, method, needs.grants...)
	running, cancel := c.streamContext(permitted)
	defer cancel(nil)
	revision, err := c.awaitTurn(running)
	if err != nil && running.Err() != nil {
		err = streamStatus(running)
	}
	if denial := endWatch(); denial != nil {
		err = denial
	}
	if err != nil {
		c.withdraw()
		return 0, keyspaceStatus(ctx, err)
	}
	return revision, nil
}

func (c *contender) awaitTurn(ctx context.Context) (base.Timestamp, error) {
	ahead, revision, err := c.predecessor(ctx)
	if err != nil || ahead == nil {
		return revision, err
	}
	// Waiters use the memory for streams, because the holder needs that for requests to unlock.
	call := admission.CallOf(ctx)
	leave, err := call.EnterStream(ctx, admission.WatchStream)
	if err != nil {
		return 0, status.Error(codes.ResourceExhausted,
			"each waiting call counts as a watch stream, and "+messageWithRemedy(fault.As(err)))
	}
	defer leave()
	for ahead != nil {
		call.Leave()
		_, err = c.awaitChange(ctx, revision,
			watch.Request{Span: c.span(ahead.Key, nil), NoPuts: true},
			watch.Request{Span: c.span(c.key, nil), NoPuts: true})
		if err != nil {
			return 0, err
		}
		ahead, revision, err = c.predecessor(ctx)
		if err != nil {
			return 0, err
		}
	}
	return revision, nil
}

// predecessor returns the key directly ahead of the contender, or nil if the contender is the
// holder, and the revision of the read. It fails if the contender's own key has been deleted.
func (c *contender) predecessor(ctx context.Context) (*mvccpb.KeyValue, base.Timestamp, error) {
	own := &pb.RangeRequest{Key: c.key, KeysOnly: true}
	ahead := holderRequest(c.name)
	ahead.SortOrder = pb.RangeRequest_DESCEND
	ahead.MaxCreateRevision = c.created - 1
	ahead.KeysOnly = true
	// A rate limit must not reject the read: the waiter would lose its place, or hold up the queue.
	c.authorizer.MeterOf(ctx).ChargeRequest()
	found, revision, err := c.readKeys(ctx, 0, own, ahead)
	if err != nil {
		return nil, 0, err
	}
	if found[0].GetCreateRevision() != c.created {
		return nil, 0, errSessionExpired
	}
	return found[1], revision, nil
}

// withdraw deletes the contender's key, unless another call may depend on it. It needs no
// permission, because the caller may just have lost it. During an outage it continues in the
// background, because the key would block the queue for as long as its lease is renewed.
func (c *contender) withdraw() {
	ctx, cancel := context.WithTimeout(context.Background(), streamAttemptTimeout)
	defer cancel()
	if err := c.attemptWithdrawal(ctx); temporary(err) {
		go func() { _ = retryOnStream(c.stopping, c.attemptWithdrawal) }()
	}
}

func (c *contender) attemptWithdrawal(ctx context.Context) error {
	if c.written == 0 { // the outcome of the write is unknown
		search := mvcc.Op{Kind: mvcc.OpRange, Span: c.span(c.key, nil), Range: mvcc.RangeOptions{Writer: c.request}}
		found, _, err := c.read(ctx, search, 0, false)
		if err != nil || len(found.KVs) == 0 {
			return err
		}
		c.recordWrite(int64(found.KVs[0].ModRevision))
	}
	_, _, err := c.keys.Txn(ctx, base.RequestAttempt{}, c.withdrawal())
	return err
}

func (c *contender) withdrawal() *mvcc.Txn {
	removal := []mvcc.Op{{Kind: mvcc.OpDelete, Span: c.span(c.key, nil)}}
	if c.created != c.written {
		// The earlier call may have reported success, unless a predecessor still exists.
		isHolder := mvcc.Compare{
			Span: c.span(queueKeys(c.name)), Target: mvcc.TargetCreate, Relation: mvcc.Greater, Number: c.created - 1,
		}
		removal = []mvcc.Op{{Kind: mvcc.OpTxn, Txn: &mvcc.Txn{Compares: []mvcc.Compare{isHolder}, Else: removal}}}
	}
	// A later call, such as the client's retry on another node, may have taken the key over.
	return &mvcc.Txn{Compares: []mvcc.Compare{c.isWrittenAt(c.written)}, Then: removal}
}
