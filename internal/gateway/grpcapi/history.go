package grpcapi

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

const (
	// maxHistoryVersions is the maximum number of versions in a History response, and
	// defaultHistoryVersions is the limit if the request sets none.
	maxHistoryVersions     = 1000
	defaultHistoryVersions = 100
	// maxHistoryBytes is the size at which a History response is cut off. The last version can
	// overshoot it, so the limit is well below the 4 MiB that clients accept by default.
	maxHistoryBytes = 1 << 20
)

// History implements almanacv1.KVServer.
func (s *kvServer) History(ctx context.Context, r *almanacv1.HistoryRequest) (*almanacv1.HistoryResponse, error) {
	resp, err := s.history(ctx, r)
	return resp, s.status(err)
}

func (s *kvServer) history(ctx context.Context, r *almanacv1.HistoryRequest) (*almanacv1.HistoryResponse, error) {
	in, err := s.resolve(ctx, r.Keyspace)
	if err != nil {
		return nil, err
	}
	if err := s.limits.checkKey(r.Key); err != nil {
		return nil, err
	}
	if r.Limit > maxHistoryVersions {
		return nil, fault.New(fault.Invalid, "limit %d exceeds the maximum of %d",
			r.Limit, maxHistoryVersions).WithRemedy("use a lower limit, and fetch the next page with before_revision")
	}
	if r.BeforeRevision == 1 || r.BeforeRevision > uint64(base.MaxTimestamp) {
		return nil, fault.New(fault.Invalid, "before_revision %d is not a valid revision",
			r.BeforeRevision).WithRemedy("use a revision from an earlier response")
	}
	o := mvcc.RangeOptions{History: true, Limit: defaultHistoryVersions, Bytes: maxHistoryBytes}
	if r.Limit > 0 {
		o.Limit = int64(r.Limit)
	}
	req := wire.ReadRequest{Newest: r.BeforeRevision == 0, Reads: []wire.Read{{Span: in.point(r.Key), Options: o}}}
	if r.BeforeRevision > 0 {
		before, err := s.keys.ResolveRevision(ctx, base.Timestamp(r.BeforeRevision), req.Reads[0].Span)
		if err != nil {
			return nil, err
		}
		req.At = before - 1
	}
	reply, err := s.keys.Read(ctx, req)
	res, _, err := singleResult(&reply, err)
	if err != nil {
		return nil, err
	}
	resp := &almanacv1.HistoryResponse{More: res.More, CompleteSince: uint64(reply.GCThreshold.Ceil())}
	for i := range res.KVs {
		kv := &res.KVs[i]
		v := &almanacv1.KeyVersion{
			Revision: uint64(kv.ModRevision), WrittenMs: kv.ModRevision.Millis(), Deleted: kv.Version == 0,
		}
		if v.Deleted && i == len(res.KVs)-1 && !res.More && kv.ModRevision > reply.GCThreshold {
			// The oldest version is a tombstone, left by deleting a key that never existed. Omit
			// it.
			break
		}
		if !v.Deleted {
			v.Kv = keyValue(kv)
		}
		resp.Versions = append(resp.Versions, v)
		if kv.ModRevision <= reply.GCThreshold { // stop here, because older versions might have been garbage-collected
			resp.More = false
			break
		}
	}
	return resp, nil
}
