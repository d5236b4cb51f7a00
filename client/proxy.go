package client

import (
	"context"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// callUnary makes a call without the shared stream. It returns false for the kinds of call that do
// not carry large values there.
func (s *server) callUnary(
	ctx context.Context, deadline time.Time, call *almanacv1.StreamCall,
) (*almanacv1.StreamReply, *Error, bool) {
	if !deadline.IsZero() {
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, deadline)
		defer cancel()
	}
	reply := new(almanacv1.StreamReply)
	switch r := call.GetRequest().(type) {
	case *almanacv1.StreamCall_Put:
		reply.Response = &almanacv1.StreamReply_Put{Put: new(almanacv1.PutResponse)}
		return reply, s.unary(ctx, almanacv1.KV_Put_FullMethodName, r.Put, reply.GetPut()), true
	case *almanacv1.StreamCall_Txn:
		reply.Response = &almanacv1.StreamReply_Txn{Txn: new(almanacv1.TxnResponse)}
		return reply, s.unary(ctx, almanacv1.KV_Txn_FullMethodName, r.Txn, reply.GetTxn()), true
	case *almanacv1.StreamCall_Commit:
		reply.Response = &almanacv1.StreamReply_Commit{Commit: new(almanacv1.CommitResponse)}
		return reply, s.unary(ctx, almanacv1.Transactions_Commit_FullMethodName, r.Commit, reply.GetCommit()), true
	}
	return nil, nil, false
}
