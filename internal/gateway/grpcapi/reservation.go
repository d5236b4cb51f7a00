package grpcapi

import (
	"context"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/txn"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// Turn implements almanacv1.TransactionsServer.
func (s *transactionsServer) Turn(ctx context.Context, r *almanacv1.TurnRequest) (*almanacv1.TurnResponse, error) {
	resp, err := s.reserve(ctx, r)
	return resp, s.status(err)
}

func (s *transactionsServer) reserve(ctx context.Context, r *almanacv1.TurnRequest) (*almanacv1.TurnResponse, error) {
	if err := s.limits.checkRequest(r); err != nil {
		return nil, err
	}
	reservation, err := s.reservationOf(ctx, r)
	if err != nil {
		return nil, err
	}
	if len(reservation.Spans) == 0 && repeatsTransaction(r) {
		return nil, fault.New(fault.PermissionDenied, "a key reservation requires permission to write one of its spans")
	}
	if r.GetEnd() {
		return &almanacv1.TurnResponse{}, s.keys.ReleaseReservation(ctx, reservation)
	}
	at, err := s.keys.Reserve(ctx, reservation)
	return &almanacv1.TurnResponse{Snapshot: uint64(at)}, err
}

// reservationOf validates a request to reserve keys (a TurnRequest), and converts it to a
// Reservation.
func (s *transactionsServer) reservationOf(ctx context.Context, r *almanacv1.TurnRequest) (*txn.Reservation, error) {
	by, err := attemptOf(r.GetRequestId())
	if err != nil {
		return nil, err
	}
	first, err := attemptOf(r.GetFirst())
	if err != nil {
		return nil, err
	}
	if first.Request == (base.RequestID{}) {
		first = by
	}
	switch none := by.Request == (base.RequestID{}); {
	case none:
		return nil, fault.New(fault.Invalid, "a key reservation requires a request ID").
			WithRemedy("set the request ID with which the transaction will commit")
	case len(r.GetSpans()) == 0 || len(r.GetSpans()) > mvcc.MaxOps || len(r.GetReads()) > mvcc.MaxOps:
		return nil, fault.New(fault.Invalid, "a key reservation must have 1 to %d spans and at most %d reads",
			mvcc.MaxOps, mvcc.MaxOps)
	case r.GetSnapshot() > uint64(base.MaxTimestamp), len(r.GetReads()) > 0 && r.GetSnapshot() == 0:
		return nil, fault.New(fault.Invalid, "snapshot %d is not a valid revision for the transaction's reads",
			r.GetSnapshot()).
			WithRemedy("use the snapshot that Begin returned")
	}
	reservation := &txn.Reservation{
		First: first.Request, Request: by.Request, Snapshot: base.Timestamp(r.GetSnapshot()),
	}
	if reservation.Spans, err = s.spans(ctx, s.writableSpans(ctx, r)); err == nil {
		reservation.Reads, reservation.Snapshot, err = s.readSet(ctx, r.GetReads(), reservation.Snapshot)
	}
	return reservation, err
}

// repeatsTransaction reports whether a reservation follows a conflict. The client then asks for all
// keys that the last run has used, and cannot know which of them its user may write.
func repeatsTransaction(r *almanacv1.TurnRequest) bool {
	return r.GetFirst().GetNumber() != 0 && len(r.GetReads()) == 0
}

// writableSpans returns the spans of a request whose writers the caller may block.
func (s *transactionsServer) writableSpans(ctx context.Context, r *almanacv1.TurnRequest) []*almanacv1.RangeRequest {
	if !repeatsTransaction(r) {
		return r.GetSpans()
	}
	denied := func(need rbac.Grant) bool { return !s.authorizer.May(ctx, need) }
	return slices.DeleteFunc(slices.Clone(r.GetSpans()), func(span *almanacv1.RangeRequest) bool {
		needs, err := needsOf(span.GetKeyspace()).add(rbac.Write, span)
		return err != nil || slices.ContainsFunc(needs, denied)
	})
}
