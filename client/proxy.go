package client

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// proxyBodyBytes is slightly less than nginx's default limit for a request body. All messages of a
// stream count as one body, and at the limit nginx may stop forwarding them without any error.
// Behind a proxy, the client therefore takes these precautions:
//   - The mux continues on a new stream before it reaches the limit.
//   - A call that exceeds the limit by itself is unary, so that the proxy can reject it.
//   - A subscription beyond the limit reconnects if its pings get no response. It does not do so in
//     advance, because the group would then give its jobs to other members.
const proxyBodyBytes = 1<<20 - 1<<10

// messageHeaderBytes is the size of the prefix that gRPC adds to each message.
const messageHeaderBytes = 5

// detectProxy waits for a stream's response headers, and looks for those that only proxies send.
func (s *server) detectProxy(stream grpc.ClientStream) {
	header, _ := stream.Header() // The next receive reports any error.
	if len(header["server"]) > 0 || len(header["date"]) > 0 {
		s.proxied.Store(true)
	}
}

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

// httpStatusText precedes an HTTP status, which gRPC reports only as text.
const httpStatusText = "HTTP status code received from server: "

// fromProxy reports whether a proxy has responded in place of a node. Where a node has responded
// before, that is an outage, whatever the status.
func (e *Error) fromProxy() bool {
	return e.cause != nil && strings.Contains(e.Message, httpStatusText)
}

// explainProxyLimit rewrites the error for HTTP status 413.
func (e *Error) explainProxyLimit() {
	if !strings.Contains(e.Message, httpStatusText+"413") {
		return
	}
	e.Reason, e.outcome = ReasonTooLarge, rejected
	e.Message = "a proxy in front of the node rejected the request as too large"
	e.Remedy = "remove the proxy's limit for request bodies; in nginx, set client_max_body_size 0"
}

// brokenStream reports whether a stream was lost, for example because a proxy has reset it. gRPC
// reports that as an internal error.
func (e *Error) brokenStream() bool { return e.cause != nil && e.Reason == ReasonInternal }
