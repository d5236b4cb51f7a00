package etcdimport

import (
	"bytes"
	"context"
	"errors"
	"fmt"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// cursor reads the keys with a prefix in order, page by page, at one revision.
type cursor struct {
	cluster *cluster
	prefix  string
	request *pb.RangeRequest // for the next page; nil after the last
	page    []*mvccpb.KeyValue
}

// Pages start small, and grow to about pageBytes. etcd loads a whole page into memory however large
// its values are, so a page has few keys.
const (
	firstPageKeys = 16
	maxPageKeys   = 128
	pageBytes     = 4 << 20
)

// prefixRequest returns a read of all keys with a prefix.
func prefixRequest(prefix string) *pb.RangeRequest {
	r := &pb.RangeRequest{Key: []byte(prefix), RangeEnd: []byte(clientv3.GetPrefixRangeEnd(prefix))}
	if prefix == "" {
		r.Key = []byte{0}
	}
	return r
}

// newCursor returns a cursor at a revision, or at the current one if that is 0.
func (c *cluster) newCursor(prefix string, revision int64, keysOnly bool) *cursor {
	r := prefixRequest(prefix)
	r.Revision, r.KeysOnly, r.Limit = revision, keysOnly, firstPageKeys
	return &cursor{cluster: c, prefix: prefix, request: r}
}

// peek returns the current key, or nil after the last.
func (c *cursor) peek(ctx context.Context) (*mvccpb.KeyValue, error) {
	for len(c.page) == 0 && c.request != nil {
		r := c.request
		limit := r.Limit
		response, err := call(ctx, c.cluster, c.readPage, r)
		switch {
		case isTooLarge(err) && limit > 1: // readPage has lowered the limit
		case isTooLarge(err):
			return nil, fmt.Errorf("the first key from %.200s on is too large to read: %w", cli.Printable(r.Key), err)
		case errors.Is(err, rpctypes.ErrGRPCCompacted) && !c.cluster.isSource && r.Revision != 0:
			r.Revision = 0 // the import has not written the remaining keys yet
		case err != nil:
			return nil, err
		default:
			c.accept(response)
		}
	}
	if len(c.page) == 0 {
		return nil, nil
	}
	return c.page[0], nil
}

// readPage lowers the limit after a failure, because the page may be too large for the network.
func (c *cursor) readPage(ctx context.Context, r *pb.RangeRequest, o ...grpc.CallOption) (*pb.RangeResponse, error) {
	response, err := c.cluster.kv.Range(ctx, r, o...)
	if err != nil {
		r.Limit = max(r.Limit/16, 1)
	}
	return response, err
}

func (c *cursor) accept(response *pb.RangeResponse) {
	r, end := c.request, prefixRequest(c.prefix).RangeEnd
	if c.page = response.Kvs; r.Revision == 0 {
		r.Revision = response.Header.GetRevision()
	}
	if !response.More || len(c.page) == 0 {
		if bytes.Equal(r.RangeEnd, end) {
			c.request = nil
		}
		r.Key, r.RangeEnd = r.RangeEnd, end
		return
	}
	first, last, size := c.page[0].Key, c.page[len(c.page)-1].Key, 0
	for _, kv := range c.page {
		size += len(kv.Key) + len(kv.Value)
	}
	r.Key = []byte(string(last) + "\x00")
	r.Limit = min(max(int64(len(c.page))*pageBytes/int64(size), 1), 2*r.Limit, maxPageKeys)
	// etcd counts all remaining keys for each page, so read up to the end of a nearby prefix first.
	shared := 0
	for shared < min(len(first), len(last)) && first[shared] == last[shared] {
		shared++
	}
	if c.cluster.isSource && shared-1 > len(c.prefix) {
		r.RangeEnd = []byte(clientv3.GetPrefixRangeEnd(string(last[:shared-1])))
	}
}

func (c *cursor) advance() { c.page = c.page[1:] }
