package backups

import (
	"context"
	"slices"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// contents describes the state of an existing keyspace or topic, as far as it matters to a restore.
type contents struct {
	origin    catalogue.Origin // zero if no restore is recorded for it
	loading   []base.Span      // the ranges that are part of an unfinished restore
	hasKeys   bool             // whether any range that is not loading has keys
	lastWrite base.Timestamp   // latest write to any range that is not loading; 0 if there is none
}

// modified reports whether clients have written since the last restore opened the ranges.
func (c *contents) modified() bool { return c.lastWrite > c.origin.Opened }

// partial reports whether a restore began to fill the keyspace or topic o and has not renamed it.
func (c *contents) partial(o *Owner) bool {
	return len(c.loading) > 0 || c.origin.Name != "" && c.origin.Name != o.Name()
}

// ids returns the ID of the keyspace or of the topic. The other result is 0.
func (o *Owner) ids() (base.KeyspaceID, base.TopicID) {
	if o.Topic != nil {
		return 0, o.Topic.ID
	}
	return o.Keyspace.ID, 0
}

// hasInterimName reports whether o is named like the target of an unfinished restore. A user may
// have chosen such a name too, so the name alone is not conclusive.
func (o *Owner) hasInterimName() bool { return strings.HasSuffix(o.Name(), catalogue.InterimSuffix) }

// find returns the existing keyspace or topic with the given name, or nil. It searches topics if
// like is a topic, and keyspaces otherwise.
func (b *Backups) find(ctx context.Context, like *Owner, name string) (*Owner, error) {
	if like.Topic != nil {
		t, ok, err := router.Record(ctx, b.opts.Router, &catalogue.TopicTable, catalogue.TopicKey(name))
		if !ok || err != nil {
			return nil, err
		}
		return &Owner{Topic: &t}, nil
	}
	k, ok, err := router.Record(ctx, b.opts.Router, &catalogue.KeyspaceTable, catalogue.KeyspaceKey(name))
	if !ok || err != nil {
		return nil, err
	}
	return &Owner{Keyspace: &k}, nil
}

// inspect examines each range of an existing keyspace or topic.
func (b *Backups) inspect(ctx context.Context, o *Owner) (*contents, error) {
	origin, _, err := router.Record(ctx, b.opts.Router, &catalogue.OriginTable, catalogue.OriginKey(o.ids()))
	if err != nil {
		return nil, err
	}
	ranges, err := b.ledRanges(ctx, o.Span())
	if err != nil {
		return nil, err
	}
	c := &contents{origin: origin}
	for _, r := range ranges {
		if r.Reason != "" { // no hold was requested, so a Reason can only mean that the range is loading
			c.loading = append(c.loading, r.Span)
			continue
		}
		// A read of the newest versions in a single range returns the timestamp of the range's last
		// write.
		read := wire.Read{Span: r.Span, Options: mvcc.RangeOptions{Limit: 1, KeysOnly: true}}
		reply, err := b.opts.Router.Read(ctx, wire.ReadRequest{Newest: true, Reads: []wire.Read{read}})
		if err != nil {
			return nil, err
		}
		c.hasKeys, c.lastWrite = c.hasKeys || len(reply.Results[0].KVs) > 0, max(c.lastWrite, reply.At)
	}
	return c, nil
}

// leaderPollInterval is the delay before ledRanges checks again for a range that had no leader.
const leaderPollInterval = 100 * time.Millisecond

// ledRanges returns the ranges in a span, as their leaders report them. An ordinary read cannot
// detect that a range is loading: it would just block, as it does for a range without a quorum.
func (b *Backups) ledRanges(ctx context.Context, span base.Span) ([]wire.HeldRange, error) {
	ctx, cancel := b.opts.Router.WithTimeout(ctx)
	defer cancel()
	for {
		known, err := b.opts.Router.Ranges(ctx, catalogue.RangesOf(span), 0)
		if err != nil || len(known) == 0 {
			return nil, err
		}
		led := make(map[base.RangeID]wire.HeldRange)
		leaderless := func(d base.RangeDescriptor) bool {
			r, ok := led[d.Range]
			return !ok || !r.Span.Contains(d.Span) // a split may not have reached the catalogue yet
		}
		collect := func(_ base.NodeID, body []byte) error {
			var all wire.BackupHeld
			err := all.Decode(body)
			for _, r := range all.Ranges {
				led[r.Range] = r
			}
			if err == nil && !slices.ContainsFunc(known, leaderless) {
				return errEnough
			}
			return err
		}
		done := make(chan struct{})
		b.broadcast(nodesOf(known), wire.MethodBackupHold, &wire.BackupHold{}, maxHold, collect, func(error) {
			close(done)
		})
		<-done
		missing := slices.IndexFunc(known, leaderless)
		if missing < 0 {
			list := make([]wire.HeldRange, len(known))
			for i := range known {
				list[i] = led[known[i].Range]
			}
			return list, nil
		}
		select {
		case <-time.After(leaderPollInterval):
		case <-ctx.Done():
			id := known[missing].Range
			return nil, fault.New(fault.Unavailable, "range %d has no reachable leader", id).OnRange(id).
				WithRemedy("see `almanac cluster status`, and retry")
		}
	}
}

// record stores the origins of restored keyspaces and topics in the catalogue.
func (b *Backups) record(ctx context.Context, origins ...catalogue.Origin) error {
	txn := &mvcc.Txn{}
	for i := range origins {
		o := &origins[i]
		key := base.PointSpan(catalogue.OriginKey(o.Keyspace, o.Topic))
		txn.Then = append(txn.Then, mvcc.Op{Kind: mvcc.OpPut, Span: key, Value: catalogue.OriginTable.Encode(o)})
	}
	_, _, err := b.opts.Router.Txn(ctx, base.RequestAttempt{}, txn)
	return err
}
