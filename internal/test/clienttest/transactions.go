package clienttest

import (
	"cmp"
	"context"
	"fmt"

	"google.golang.org/grpc/codes"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

type transactionsServer struct {
	almanacv1.UnimplementedTransactionsServer
	s *Server
}

// Begin implements Transactions.
func (t transactionsServer) Begin(_ context.Context, r *almanacv1.BeginRequest) (*almanacv1.BeginResponse, error) {
	reply, err := t.s.unaryCall(&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Begin{Begin: r}})
	return reply.GetBegin(), err
}

// Commit implements Transactions.
func (t transactionsServer) Commit(_ context.Context, r *almanacv1.CommitRequest) (*almanacv1.CommitResponse, error) {
	reply, err := t.s.unaryCall(&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Commit{Commit: r}})
	return reply.GetCommit(), err
}

// Turn implements Transactions.
func (t transactionsServer) Turn(_ context.Context, r *almanacv1.TurnRequest) (*almanacv1.TurnResponse, error) {
	reply, err := t.s.unaryCall(&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Turn{Turn: r}})
	return reply.GetTurn(), err
}

// checkCommit validates a commit request as a node would.
func checkCommit(r *almanacv1.CommitRequest, newest uint64) error {
	switch {
	case len(r.GetItems()) == 0:
		return invalid("a commit must have at least one item")
	case max(len(r.GetItems()), len(r.GetReads())) > 8192:
		return StatusError(codes.ResourceExhausted, "too_large", "the transaction has more than 8192 reads or writes")
	case len(r.GetReads()) > 0 && r.GetSnapshot() == 0:
		return invalid("a commit with reads must specify a snapshot")
	case r.GetSnapshot() > newest:
		return StatusError(codes.OutOfRange, "future_revision",
			"the transaction's snapshot is newer than the latest issued revision")
	}
	for _, read := range r.GetReads() {
		if err := checkSpan(read); err != nil {
			return err
		}
	}
	seen := map[string]bool{}
	for _, item := range r.GetItems() {
		if item.GetIfPending() && item.GetCancel() == nil {
			return invalid("if_pending is valid only for a cancel")
		}
		put, del := item.GetPut(), item.GetDelete()
		if put == nil && del == nil {
			if item.GetPublish().GetRequestId() != nil {
				return invalid("an item of a transaction must not have a request ID")
			}
			continue
		}
		keyspace := cmp.Or(put.GetKeyspace(), del.GetKeyspace(), "default")
		key := string(put.GetKey()) + string(del.GetKey())
		switch {
		case put.GetIfAbsent() || put.GetIfRevision() != 0 || put.GetPrevKv() || del.GetPrevKv() ||
			put.GetRequestId() != nil || del.GetRequestId() != nil:
			return invalid("an item of a transaction must not set a condition, a request ID or prev_kv")
		case len(del.GetEnd()) > 0 || del.GetPrefix() || del.GetToEnd():
			return invalid("an item of a transaction must not delete a span of keys")
		case seen[keyspace+"/"+key]:
			return invalid("a transaction must not write a key twice")
		case put.GetLease() != 0:
			return invalid("a transaction item cannot attach a key to a lease")
		}
		if err := checkPut(&almanacv1.PutRequest{Key: []byte(key)}); err != nil {
			return err
		}
		seen[keyspace+"/"+key] = true
	}
	return nil
}

// changed returns a conflict reply if a key that the transaction read has changed since its
// snapshot. Otherwise it returns nil. The caller must hold s.mu.
func (s *Server) changed(reads []*almanacv1.RangeRequest, snapshot uint64) *almanacv1.StreamReply {
	for _, read := range reads {
		for key, versions := range s.space(read.GetKeyspace()) {
			if at := versions[len(versions)-1].GetModRevision(); in(key, read) && at > snapshot {
				return ErrorReply(codes.FailedPrecondition, "conflict",
					fmt.Sprintf("key %q was written at revision %d, after the transaction had read it at %d",
						key, at, snapshot))
			}
		}
	}
	return nil
}

// commit applies a transaction at the newest revision, unless a key that it read has changed. The
// caller must hold s.mu.
func (s *Server) commit(r *almanacv1.CommitRequest) *almanacv1.StreamReply {
	if changed := s.changed(r.GetReads(), r.GetSnapshot()); changed != nil {
		return changed
	}
	response := &almanacv1.CommitResponse{Revision: s.revision}
	ops, err := s.allEventOps(r, response)
	if err != nil {
		return statusReply(err)
	}
	for _, a := range ops {
		a.do()
	}
	for _, item := range r.GetItems() {
		if put := item.GetPut(); put != nil {
			s.space(put.GetKeyspace()).put(put, s.revision)
		} else if del := item.GetDelete(); del != nil {
			s.space(del.GetKeyspace()).delete(del, s.revision)
		}
	}
	for _, t := range s.topics {
		t.wake()
	}
	return &almanacv1.StreamReply{Response: &almanacv1.StreamReply_Commit{Commit: response}}
}
