package grpcapi

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// transactionsServer is the Transactions service.
type transactionsServer struct {
	almanacv1.UnsafeTransactionsServer
	*errorEncoder
	*keyResolver
	validator  *eventValidator
	events     Events
	catalogue  Catalogue
	authorizer *auth.Authorizer
}

// Begin implements almanacv1.TransactionsServer.
func (s *transactionsServer) Begin(ctx context.Context, r *almanacv1.BeginRequest) (*almanacv1.BeginResponse, error) {
	resp, err := s.begin(ctx, r)
	return resp, s.status(err)
}

// Commit implements almanacv1.TransactionsServer.
func (s *transactionsServer) Commit(
	ctx context.Context, r *almanacv1.CommitRequest,
) (*almanacv1.CommitResponse, error) {
	resp, err := s.commitTxn(ctx, r)
	return resp, s.status(err)
}

func (s *transactionsServer) begin(ctx context.Context, _ *almanacv1.BeginRequest) (*almanacv1.BeginResponse, error) {
	snapshot, err := s.catalogue.FreshTimestamp(ctx)
	return &almanacv1.BeginResponse{Snapshot: uint64(snapshot)}, err
}

func (s *transactionsServer) commitTxn(
	ctx context.Context, r *almanacv1.CommitRequest,
) (*almanacv1.CommitResponse, error) {
	by, err := attemptOf(r.RequestId)
	if err != nil {
		return nil, err
	}
	if err := s.limits.checkRequest(r); err != nil {
		return nil, err
	}
	u, eventItems, err := s.updateOf(ctx, r)
	if kind := fault.KindOf(err); by.IsRetry && (kind == fault.Conflict || kind == fault.NotFound) {
		return nil, errOutcomeUnknown(err)
	}
	if err != nil {
		return nil, err
	}
	resp := &almanacv1.CommitResponse{}
	commit := func(items []timeline.Item) error {
		revision, err := s.keys.Commit(ctx, by, u, items)
		resp.Revision = uint64(revision)
		return err
	}
	if len(eventItems) == 0 {
		return resp, commit(nil)
	}
	all := make([]events.Op, len(eventItems))
	for i := range eventItems {
		all[i] = eventItems[i].Op
	}
	err = s.events.WithTxnItems(ctx, by.Request, all, commit)
	if by.IsRetry && fault.KindOf(err) == fault.NotFound {
		return nil, errOutcomeUnknown(err)
	}
	for i := range all {
		for _, o := range all[i].Outcomes {
			resp.PublishOutcomes = append(resp.PublishOutcomes, almanacv1.PublishOutcome(o))
		}
	}
	return resp, explainRejection(eventItems, err)
}

// errOutcomeUnknown returns the error for a retried commit whose keyspace, topic or group has been
// deleted. An earlier attempt may have committed before the deletion. The client therefore must not
// rerun the transaction, and must not assume that nothing was written.
func errOutcomeUnknown(cause error) error {
	return fault.Wrap(fault.UnknownOutcome, cause, "an earlier attempt of the transaction may have committed").
		WithRemedy("read the data to check whether the transaction took effect")
}

// updateOf validates a commit request, and splits it into two results: the changes to keys, and the
// operations on events.
func (s *transactionsServer) updateOf(
	ctx context.Context, r *almanacv1.CommitRequest,
) (*mvcc.Update, []eventItem, error) {
	if len(r.Items) == 0 {
		return nil, nil, fault.New(fault.Invalid, "the transaction has no items to commit").
			WithRemedy("add an item, or skip the commit: a read-only transaction does not need one")
	}
	if r.Snapshot > uint64(base.MaxTimestamp) {
		return nil, nil, fault.New(fault.Invalid, "snapshot %d is not a valid revision",
			r.Snapshot).WithRemedy("use the snapshot that Begin returned")
	}
	u := &mvcc.Update{Snapshot: base.Timestamp(r.Snapshot)}
	var err error
	if u.Reads, u.Snapshot, err = s.readSet(ctx, r.Reads, u.Snapshot); err != nil {
		return nil, nil, err
	}
	var eventItems []eventItem
	opCount := 0
	for i, item := range r.Items {
		if (item.GetIfPending() || item.GetIfUnfinished()) && item.GetCancel() == nil {
			return nil, nil, fault.New(fault.Invalid,
				"item %d of the transaction sets if_pending or if_unfinished, but does not cancel events",
				i).
				WithRemedy("set these fields only together with cancel")
		}
		switch item.GetItem().(type) {
		case *almanacv1.TxnItem_Put, *almanacv1.TxnItem_Delete:
			w, err := s.write(ctx, item)
			if err != nil {
				return nil, nil, err
			}
			u.Writes = append(u.Writes, w)
			opCount++
		default:
			a, err := s.eventItemOf(ctx, i, item, r.RequestId.GetAgain())
			if err != nil {
				return nil, nil, err
			}
			eventItems = append(eventItems, a)
			opCount += a.Len()
		}
	}
	if opCount > mvcc.MaxOps {
		return nil, nil, fault.New(fault.TooLarge, "the transaction changes %d keys and events, but the limit is %d",
			opCount, mvcc.MaxOps).
			WithRemedy("split it into several transactions; `almanac kv del` and KV.Delete delete spans of any size")
	}
	return u, eventItems, mvcc.ValidateUpdate(u)
}

// spans converts range requests to key spans that include the keyspace prefix.
func (s *transactionsServer) spans(ctx context.Context, all []*almanacv1.RangeRequest) ([]base.Span, error) {
	list, _, err := s.readSet(ctx, all, 0)
	return list, err
}

// readSet returns the key spans that a transaction has read at its snapshot, and the resolved
// snapshot. It fails with a conflict if a keyspace was deleted and recreated after the snapshot.
// Without this check, the commit would be validated against the new keyspace, which the transaction
// never read.
func (s *transactionsServer) readSet(
	ctx context.Context, all []*almanacv1.RangeRequest, snapshot base.Timestamp,
) ([]base.Span, base.Timestamp, error) {
	list := make([]base.Span, len(all))
	resolved, _ := snapshot.PrintedFrom()
	for i, r := range all {
		in, err := s.resolveAt(ctx, r.GetKeyspace(), uint64(snapshot))
		if err == nil {
			list[i], err = in.span(r)
		}
		if err == nil && resolved != snapshot { // one span can show that the number is exact
			resolved, err = s.keys.ResolveRevision(ctx, snapshot, list[i])
		}
		if err != nil {
			return nil, 0, err
		}
	}
	return list, resolved, nil
}

var errMisplaced = fault.New(fault.Invalid,
	"a transaction item must not set a condition, a request ID or prev_kv").
	WithRemedy("instead of a condition or prev_kv, read the key at the transaction's snapshot; set the request ID on " +
		"the transaction itself")

// write validates and converts a transaction item that puts or deletes a key.
func (s *transactionsServer) write(ctx context.Context, item *almanacv1.TxnItem) (w mvcc.Write, err error) {
	keyspace := ""
	switch o := item.GetItem().(type) {
	case *almanacv1.TxnItem_Put:
		r := o.Put
		if r.GetIfAbsent() || r.GetIfRevision() != 0 || r.GetRequestId() != nil || r.GetPrevKv() {
			return w, errMisplaced
		}
		keyspace, w = r.GetKeyspace(), mvcc.Write{Key: r.GetKey(), Value: r.GetValue()}
		if r.GetLease() != 0 {
			return w, fault.New(fault.Invalid, "a transaction item cannot attach a key to a lease").
				WithRemedy("use KV.Put or KV.Txn")
		}
	case *almanacv1.TxnItem_Delete:
		r := o.Delete
		if len(r.GetEnd()) > 0 || r.GetPrefix() || r.GetToEnd() {
			return w, fault.New(fault.Invalid, "a transaction item cannot delete a span of keys").
				WithRemedy("read the span, and delete each key")
		}
		if r.GetRequestId() != nil || r.GetPrevKv() {
			return w, errMisplaced
		}
		keyspace, w = r.GetKeyspace(), mvcc.Write{Key: r.GetKey(), Delete: true}
	}
	in, err := s.resolve(ctx, keyspace)
	if err == nil {
		err = s.limits.checkKey(w.Key)
	}
	w.Key = keys.User(in.id, w.Key)
	return w, err
}
