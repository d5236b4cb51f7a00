package grpcapi

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// transactionsServer is the Transactions service.
type transactionsServer struct {
	almanacv1.UnsafeTransactionsServer
	*errorEncoder
	*keyResolver
	validator *eventValidator
	events    Events
	catalogue Catalogue
}

// Begin implements almanacv1.TransactionsServer.
func (s *transactionsServer) Begin(ctx context.Context, _ *almanacv1.BeginRequest) (*almanacv1.BeginResponse, error) {
	resp, err := s.begin(ctx)
	return resp, s.status(err)
}

// Commit implements almanacv1.TransactionsServer.
func (s *transactionsServer) Commit(
	ctx context.Context, r *almanacv1.CommitRequest,
) (*almanacv1.CommitResponse, error) {
	resp, err := s.commitTxn(ctx, r)
	return resp, s.status(err)
}

func (s *transactionsServer) begin(ctx context.Context) (*almanacv1.BeginResponse, error) {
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
	return resp, explainRejection(eventItems, err)
}

// errOutcomeUnknown is the error of a retried commit whose keyspace, topic or group was deleted. An
// earlier attempt may have committed before that, so the client must neither run the transaction
// again nor conclude that nothing was written.
func errOutcomeUnknown(cause error) error {
	return fault.Wrap(fault.UnknownOutcome, cause, "an earlier attempt of the transaction may have committed").
		WithRemedy("read what it should have written")
}

// updateOf converts a transaction: what it does to keys, and to events.
func (s *transactionsServer) updateOf(ctx context.Context, r *almanacv1.CommitRequest) (*mvcc.Update, []eventItem, error) {
	if len(r.Items) == 0 {
		return nil, nil, fault.New(fault.Invalid, "the transaction changes nothing").
			WithRemedy("what was read at its snapshot needs no commit")
	}
	if r.Snapshot > uint64(base.MaxTimestamp) {
		return nil, nil, fault.New(fault.Invalid, "snapshot %d is no revision",
			r.Snapshot).WithRemedy("use the one that Begin returned")
	}
	u := &mvcc.Update{Snapshot: base.Timestamp(r.Snapshot)}
	var err error
	if u.Reads, err = s.readSet(ctx, r.Reads, u.Snapshot); err != nil {
		return nil, nil, err
	}
	var eventItems []eventItem
	opCount := 0
	for i, item := range r.Items {
		if item.GetIfPending() && item.GetCancel() == nil {
			return nil, nil, fault.New(fault.Invalid, "item %d of the transaction sets if_pending and is not a cancel",
				i).
				WithRemedy("set if_pending only together with cancel")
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
			a, err := s.eventItemOf(ctx, i, item)
			if err != nil {
				return nil, nil, err
			}
			eventItems = append(eventItems, a)
			opCount += a.Len()
		}
	}
	if opCount > mvcc.MaxOps {
		return nil, nil, fault.New(fault.TooLarge, "the transaction is about %d keys and events, and may be about %d",
			opCount, mvcc.MaxOps).
			WithRemedy("do it in several transactions")
	}
	return u, eventItems, mvcc.ValidateUpdate(u)
}

// spans returns the logical spans that requests select.
func (s *transactionsServer) spans(ctx context.Context, all []*almanacv1.RangeRequest) ([]base.Span, error) {
	return s.readSet(ctx, all, 0)
}

// readSet returns the logical spans that a transaction has read at a snapshot. It fails with a
// conflict if one of their keyspaces was recreated since, because validation would then check keys
// other than those that were read.
func (s *transactionsServer) readSet(
	ctx context.Context, all []*almanacv1.RangeRequest, snapshot base.Timestamp,
) ([]base.Span, error) {
	list := make([]base.Span, len(all))
	for i, r := range all {
		in, err := s.resolveAt(ctx, r.GetKeyspace(), uint64(snapshot))
		if err == nil {
			list[i], err = in.span(r)
		}
		if err != nil {
			return nil, err
		}
	}
	return list, nil
}

var errMisplaced = fault.New(fault.Invalid,
	"a condition, a request id or the previous version is asked for in an item of a transaction").
	WithRemedy("read the key at the snapshot, and name the transaction")

// write converts an item that writes a key.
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
			return w, noLease(r.GetLease())
		}
	case *almanacv1.TxnItem_Delete:
		r := o.Delete
		if len(r.GetEnd()) > 0 || r.GetPrefix() || r.GetToEnd() {
			return w, fault.New(fault.Invalid, "an item of a transaction deletes a span of keys").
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
