package client

import (
	"cmp"
	"context"
	"iter"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
)

// DeadLetters inspects the dead-letter queue of a consumer group. [Jobs.Change] redrives and purges
// dead letters.
type DeadLetters struct{ c *Client }

// List iterates over the dead letters that match the selection s. They are sorted by partition, and
// then by their number in the dead-letter queue. If limit is positive, List yields at most that
// many. If a node fails, List resumes on another node. If the iteration fails, List yields the
// error and stops.
func (d *DeadLetters) List(
	ctx context.Context, s *almanacv1.DeadLetterSelection, limit int,
) iter.Seq2[*almanacv1.DeadLetter, error] {
	return func(yield func(*almanacv1.DeadLetter, error) bool) {
		r := &almanacv1.DeadLettersListRequest{Select: s, Limit: uint32(max(limit, 0))}
		if e := rpcerr.CheckText(r); e != nil {
			yield(nil, e)
			return
		}
		var last *almanacv1.DeadLetter
		n := 0
		take := func(piece *almanacv1.DeadLettersListResponse) bool {
			for _, l := range piece.GetLetters() {
				if last != nil && cmp.Or(cmp.Compare(l.GetPartition(), last.GetPartition()),
					cmp.Compare(l.GetNumber(), last.GetNumber())) <= 0 {
					continue // already yielded before the retry
				}
				if last, n = l, n+1; !yield(l, nil) || n == limit {
					return false
				}
			}
			return true
		}
		failed := d.c.pool.Resume(ctx, retry.Idempotent, func(s *transport.Server) (bool, *Error) {
			before := n
			_, e := transport.Streamed(ctx, almanacv1.NewDeadLettersClient(s.Conn).List, r, take)
			return n > before, e
		})
		if failed != nil {
			yield(nil, failed)
		}
	}
}

// Get returns one dead letter. The selection s must specify its partition and its number.
func (d *DeadLetters) Get(ctx context.Context, s *almanacv1.DeadLetterSelection) (*almanacv1.DeadLetter, error) {
	response := new(almanacv1.DeadLettersGetResponse)
	if err := d.c.pool.Unary(ctx, retry.Idempotent, almanacv1.DeadLetters_Get_FullMethodName,
		&almanacv1.DeadLettersGetRequest{Select: s}, response); err != nil {
		return nil, err
	}
	return response.GetLetter(), nil
}
