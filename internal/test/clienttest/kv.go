package clienttest

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"io"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// Stream implements KV. It runs each call in the stream on a separate goroutine.
func (s *Server) Stream(stream almanacv1.KV_StreamServer) error {
	broken := s.broken()
	requests := make(chan *almanacv1.StreamRequest)
	ended := make(chan error, 1)
	go func() {
		for {
			r, err := stream.Recv()
			if err != nil {
				ended <- err
				return
			}
			select {
			case requests <- r:
			case <-stream.Context().Done():
				ended <- stream.Context().Err()
				return
			}
		}
	}()
	now := time.Now().UnixMilli()
	if err := stream.Send(&almanacv1.StreamResponse{OracleMs: now}); err != nil {
		return err
	}
	var sending sync.Mutex
	var working sync.WaitGroup
	for {
		select {
		case <-broken:
			return errBroken
		case err := <-ended:
			working.Wait()
			if errors.Is(err, io.EOF) {
				return nil
			}
			return err
		case r := <-requests:
			s.mu.Lock()
			s.frames++
			s.calls += len(r.GetCalls())
			s.mu.Unlock()
			for _, call := range r.GetCalls() {
				working.Go(func() {
					reply := s.handleCall(call)
					if s.Faults.Lose != nil && s.Faults.Lose(call) {
						s.BreakStreams()
						return
					}
					reply.Id = call.GetId()
					sending.Lock()
					defer sending.Unlock()
					// The error can be ignored, because the receiver notices a broken stream.
					_ = stream.Send(&almanacv1.StreamResponse{Replies: []*almanacv1.StreamReply{reply}})
				})
			}
		}
	}
}

func (s *Server) handleCall(call *almanacv1.StreamCall) *almanacv1.StreamReply {
	if s.Faults.Call != nil {
		if reply := s.Faults.Call(call); reply != nil {
			return reply
		}
	}
	if r := call.GetPublish(); r != nil {
		published, err := s.Publish(context.Background(), r)
		if err != nil {
			return statusReply(err)
		}
		return &almanacv1.StreamReply{Response: &almanacv1.StreamReply_Publish{Publish: published}}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	reply, err := s.keyCall(call)
	if err != nil {
		return statusReply(err)
	}
	return reply
}

// keyCall handles a call that reads or writes keys. The caller must hold mu.
func (s *Server) keyCall(call *almanacv1.StreamCall) (*almanacv1.StreamReply, error) {
	switch r := call.GetRequest().(type) {
	case *almanacv1.StreamCall_Get:
		at, err := s.stateOf(r.Get)
		if err = cmp.Or(checkSpan(onlyKey{r.Get}), err); err != nil {
			return nil, err
		}
		get := &almanacv1.GetResponse{Kv: s.space(r.Get.GetKeyspace()).at(string(r.Get.GetKey()), at), Revision: at}
		return &almanacv1.StreamReply{Response: &almanacv1.StreamReply_Get{Get: get}}, nil
	case *almanacv1.StreamCall_Range:
		at, err := s.stateOf(r.Range)
		if err = cmp.Or(checkRange(r.Range), err); err != nil {
			return nil, err
		}
		return &almanacv1.StreamReply{
			Response: &almanacv1.StreamReply_Range{Range: s.space(r.Range.GetKeyspace()).read(r.Range, at)},
		}, nil
	case *almanacv1.StreamCall_Put:
		k := s.space(r.Put.GetKeyspace())
		return s.write(r.Put.GetRequestId(), checkPut(r.Put), func(reply *almanacv1.StreamReply) {
			before := k.at(string(r.Put.GetKey()), s.revision)
			if r.Put.GetIfAbsent() && before != nil ||
				r.Put.GetIfRevision() != 0 && r.Put.GetIfRevision() != before.GetModRevision() {
				reply.Response = ErrorReply(codes.FailedPrecondition, "compare_failed",
					"the compare did not hold").Response
				return
			}
			reply.Response = &almanacv1.StreamReply_Put{Put: k.put(r.Put, s.revision)}
		})
	case *almanacv1.StreamCall_Delete:
		return s.write(r.Delete.GetRequestId(), checkSpan(r.Delete), func(reply *almanacv1.StreamReply) {
			reply.Response = &almanacv1.StreamReply_Delete{
				Delete: s.space(r.Delete.GetKeyspace()).delete(r.Delete, s.revision),
			}
		})
	case *almanacv1.StreamCall_Begin:
		s.revision++ // give the snapshot its own revision, after the last write and before the next one
		return &almanacv1.StreamReply{
			Response: &almanacv1.StreamReply_Begin{Begin: &almanacv1.BeginResponse{Snapshot: s.revision}},
		}, nil
	case *almanacv1.StreamCall_Turn: // a key reservation; this fake grants it immediately and never enforces it
		if changed := s.changed(r.Turn.GetReads(), r.Turn.GetSnapshot()); changed != nil {
			return changed, nil
		}
		s.revision++
		return &almanacv1.StreamReply{
			Response: &almanacv1.StreamReply_Turn{Turn: &almanacv1.TurnResponse{Snapshot: s.revision}},
		}, nil
	case *almanacv1.StreamCall_Commit:
		return s.write(r.Commit.GetRequestId(), checkCommit(r.Commit, s.revision), func(reply *almanacv1.StreamReply) {
			reply.Response = s.commit(r.Commit).Response
		})
	case *almanacv1.StreamCall_Txn:
		_, invalidErr := checkTxn(r.Txn, 1)
		return s.write(r.Txn.GetRequestId(), invalidErr, func(reply *almanacv1.StreamReply) {
			k, decided := s.space(r.Txn.GetKeyspace()), branches{}
			decided.decide(k, r.Txn, s.revision)
			reply.Response = &almanacv1.StreamReply_Txn{Txn: k.run(r.Txn, decided, s.revision)}
		})
	}
	return nil, invalid("the call has no request")
}

// write executes a write by calling the callback `do`, and returns the reply. It deduplicates
// retries by request ID. If invalidErr is not nil, write returns that error and executes nothing.
// The caller must hold mu.
func (s *Server) write(
	id *almanacv1.RequestId, invalidErr error, do func(*almanacv1.StreamReply),
) (*almanacv1.StreamReply, error) {
	if invalidErr != nil {
		return nil, invalidErr
	}
	first := once(s, id, 0, func() *almanacv1.StreamReply {
		s.evaluateGuards()
		s.revision++
		reply := &almanacv1.StreamReply{}
		do(reply)
		return reply
	})
	// return a copy, because the caller modifies the reply's ID
	return &almanacv1.StreamReply{Response: first.Response}, nil
}

// stateOf returns the revision at which to serve a read. It chooses the newest revision even if the
// read would accept a stale result.
func (s *Server) stateOf(r interface {
	GetConsistency() almanacv1.Consistency
	GetRevision() uint64
	GetMaxStalenessMs() int64
	GetMaxVersionsBehind() uint32
}) (uint64, error) {
	const hour = 3_600_000
	switch c, at := r.GetConsistency(), r.GetRevision(); {
	case c == almanacv1.Consistency_CONSISTENCY_AT && at == 0,
		c == almanacv1.Consistency_CONSISTENCY_BOUNDED && (r.GetMaxStalenessMs() < 1 || r.GetMaxStalenessMs() > hour),
		c == almanacv1.Consistency_CONSISTENCY_VERSIONS &&
			(r.GetMaxVersionsBehind() < 1 || r.GetMaxVersionsBehind() > 1000):
		return 0, invalid("the read's revision, maximum staleness or maximum number of versions behind is not valid " +
			"for its consistency level")
	case at > s.revision:
		return 0, StatusError(codes.OutOfRange, "future_revision",
			"the revision is newer than the latest issued revision")
	case at != 0:
		return at, nil
	}
	return s.revision, nil
}

// ErrorReply returns a reply with an error.
func ErrorReply(code codes.Code, reason, message string) *almanacv1.StreamReply {
	return &almanacv1.StreamReply{Response: &almanacv1.StreamReply_Error{Error: Error(code, reason, message)}}
}

// statusReply converts the error of a unary call to a stream reply.
func statusReply(err error) *almanacv1.StreamReply {
	st := status.Convert(err)
	e := &almanacv1.Error{Code: int32(st.Code()), Message: st.Message()}
	for _, d := range st.Details() {
		if detail, ok := d.(*almanacv1.ErrorDetail); ok {
			e.Detail = detail
		}
	}
	return &almanacv1.StreamReply{Response: &almanacv1.StreamReply_Error{Error: e}}
}

// Get implements KV.
func (s *Server) Get(_ context.Context, r *almanacv1.GetRequest) (*almanacv1.GetResponse, error) {
	reply, err := s.unaryCall(&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Get{Get: r}})
	return reply.GetGet(), err
}

// Range implements KV.
func (s *Server) Range(_ context.Context, r *almanacv1.RangeRequest) (*almanacv1.RangeResponse, error) {
	reply, err := s.unaryCall(&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Range{Range: r}})
	return reply.GetRange(), err
}

// Put implements KV.
func (s *Server) Put(_ context.Context, r *almanacv1.PutRequest) (*almanacv1.PutResponse, error) {
	reply, err := s.unaryCall(&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Put{Put: r}})
	return reply.GetPut(), err
}

// Delete implements KV.
func (s *Server) Delete(_ context.Context, r *almanacv1.DeleteRequest) (*almanacv1.DeleteResponse, error) {
	reply, err := s.unaryCall(&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Delete{Delete: r}})
	return reply.GetDelete(), err
}

// Txn implements KV.
func (s *Server) Txn(_ context.Context, r *almanacv1.TxnRequest) (*almanacv1.TxnResponse, error) {
	reply, err := s.unaryCall(&almanacv1.StreamCall{Request: &almanacv1.StreamCall_Txn{Txn: r}})
	return reply.GetTxn(), err
}

// unaryCall handles a call that arrived as a unary RPC rather than on the stream.
func (s *Server) unaryCall(call *almanacv1.StreamCall) (*almanacv1.StreamReply, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	reply, err := s.keyCall(call)
	if e := reply.GetError(); e != nil {
		return nil, StatusError(codes.Code(e.GetCode()), e.GetDetail().GetReason(), e.GetMessage())
	}
	return reply, err
}

// Scan implements KV.
func (s *Server) Scan(r *almanacv1.ScanRequest, stream almanacv1.KV_ScanServer) error {
	request := &almanacv1.RangeRequest{
		Key:      r.GetStart(),
		End:      r.GetEnd(),
		ToEnd:    len(r.GetEnd()) == 0,
		KeysOnly: r.GetKeysOnly(),
		Revision: r.GetRevision(),
	}
	s.mu.Lock()
	at, err := s.stateOf(request)
	found := s.space(r.GetKeyspace()).read(request, at)
	broken := s.cut
	s.mu.Unlock()
	if err = cmp.Or(checkRange(request), err); err != nil {
		return err
	}
	if r.GetReverse() {
		slices.Reverse(found.Kvs)
	}
	for _, kv := range found.GetKvs() { // one key per chunk
		select {
		case <-broken:
			return errBroken
		default:
		}
		if err := stream.Send(&almanacv1.ScanResponse{Revision: at, Kvs: []*almanacv1.KeyValue{kv}}); err != nil {
			return err
		}
	}
	return nil
}

// space returns the named keyspace, and creates it on first use. The caller must hold mu.
func (s *Server) space(name string) keyspace {
	name = cmp.Or(name, "default")
	if s.spaces[name] == nil {
		s.spaces[name] = keyspace{}
	}
	return s.spaces[name]
}

// keyspace maps each key to all its versions, oldest first. A deletion is stored as an entry whose
// Version field is 0.
type keyspace map[string][]*almanacv1.KeyValue

// at returns the version of a key that was current at the given revision, or nil if there was none.
func (k keyspace) at(key string, revision uint64) *almanacv1.KeyValue {
	for _, kv := range slices.Backward(k[key]) {
		if kv.GetModRevision() <= revision {
			if kv.GetVersion() == 0 {
				return nil
			}
			return kv
		}
	}
	return nil
}

// span returns the keys in the span of the request r, in order, as they were at the given revision.
func (k keyspace) span(r spanned, revision uint64) (kvs []*almanacv1.KeyValue) {
	for _, key := range slices.Sorted(maps.Keys(k)) {
		if kv := k.at(key, revision); kv != nil && in(key, r) {
			kvs = append(kvs, kv)
		}
	}
	return kvs
}

// spanned is implemented by the requests that refer to a span of keys.
type spanned interface {
	GetKey() []byte
	GetEnd() []byte
	GetPrefix() bool
	GetToEnd() bool
}

// in reports whether the key lies in the span of the request r.
func in(key string, r spanned) bool {
	start, end := string(r.GetKey()), string(r.GetEnd())
	switch {
	case r.GetPrefix():
		return strings.HasPrefix(key, start)
	case r.GetToEnd():
		return key >= start
	case end == "":
		return key == start
	}
	return key >= start && key < end
}

// maxKey is the maximum size of a key in bytes. It matches the default limit of a real node.
const maxKey = 4 << 10

// checkSpan rejects a request if its span is empty or too large, or if the request specifies the
// end of the span in more than one way.
func checkSpan(r spanned) error {
	ways := 0
	for _, set := range []bool{len(r.GetEnd()) > 0, r.GetPrefix(), r.GetToEnd()} {
		if set {
			ways++
		}
	}
	switch {
	case max(boundSize(r.GetKey()), boundSize(r.GetEnd())) > maxKey, ways == 0 && len(r.GetKey()) > maxKey:
		return StatusError(codes.ResourceExhausted, "too_large", "a key is above the limit of 4096 bytes")
	case ways > 1:
		return invalid("at most one of end, prefix and to_end may be set")
	case ways == 0 && len(r.GetKey()) == 0:
		return invalid("the key must not be empty")
	case len(r.GetEnd()) > 0 && bytes.Compare(r.GetEnd(), r.GetKey()) <= 0:
		return invalid("the end of the span must be greater than its first key")
	}
	return nil
}

// onlyKey wraps a single-key request so that it implements the interface `spanned`.
type onlyKey struct{ keyed }

type keyed interface{ GetKey() []byte }

func (onlyKey) GetEnd() []byte  { return nil }
func (onlyKey) GetPrefix() bool { return false }
func (onlyKey) GetToEnd() bool  { return false }

func (k keyspace) read(r *almanacv1.RangeRequest, revision uint64) *almanacv1.RangeResponse {
	out := &almanacv1.RangeResponse{Kvs: k.span(r, revision), Revision: revision}
	out.Count = int64(len(out.Kvs))
	if n := r.GetLimit(); n > 0 && n < out.Count && !r.GetCountOnly() {
		out.Kvs, out.More = out.Kvs[:n], true
	}
	if r.GetCountOnly() {
		out.Kvs = nil
	}
	if r.GetKeysOnly() {
		for i, kv := range out.Kvs {
			out.Kvs[i] = proto.CloneOf(kv)
			out.Kvs[i].Value = nil
		}
	}
	return out
}

func (k keyspace) put(r *almanacv1.PutRequest, revision uint64) *almanacv1.PutResponse {
	key, out := string(r.GetKey()), &almanacv1.PutResponse{Revision: revision}
	before := k.at(key, revision)
	kv := &almanacv1.KeyValue{
		Key:            r.GetKey(),
		Value:          r.GetValue(),
		CreateRevision: revision,
		ModRevision:    revision,
		Version:        before.GetVersion() + 1,
	}
	if before != nil {
		kv.CreateRevision = before.GetCreateRevision()
	}
	if r.GetPrevKv() {
		out.PrevKv = before
	}
	k[key] = append(k[key], kv)
	return out
}

func (k keyspace) delete(r *almanacv1.DeleteRequest, revision uint64) *almanacv1.DeleteResponse {
	gone := k.span(r, revision)
	for _, kv := range gone {
		k[string(kv.GetKey())] = append(k[string(kv.GetKey())], &almanacv1.KeyValue{ModRevision: revision})
	}
	out := &almanacv1.DeleteResponse{Revision: revision, Deleted: int64(len(gone))}
	if r.GetPrevKv() {
		out.PrevKvs = gone
	}
	return out
}

// boundSize returns the size of a span's start or end key, excluding a trailing zero byte. Clients
// append that byte to form the successor of a key, so it does not count against the key size limit.
func boundSize(bound []byte) int { return len(bytes.TrimSuffix(bound, []byte{0})) }
