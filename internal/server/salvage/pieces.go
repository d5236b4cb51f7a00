package salvage

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"
	"sort"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/route/backups"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// piece is a span of keys, with the replica that supplies their data. The replica's own span may be
// wider.
type piece struct {
	span       base.Span
	*candidate // nil if no source has the span
}

// choose applies the logs and returns the pieces in key order, along with the piece of the system
// range. It reads every piece, so that another replica can replace a corrupt one.
func (c *candidates) choose(ctx context.Context) (system *piece, pieces []*piece, err error) {
	sound := make(map[string]bool)
	for dropped := -1; dropped != len(c.dropped); {
		if err := c.replayAll(ctx); err != nil {
			return nil, nil, err
		}
		dropped, pieces = len(c.dropped), cover(c.replicas)
		for _, p := range pieces {
			name := fmt.Sprintf("%p %q %d", p.candidate, p.span, p.state.Applied.Index)
			if sound[name] || c.dropped[replicaID{p.source, p.id()}] {
				continue
			}
			if err := p.verify(ctx); err == nil {
				sound[name] = true
			} else if err := c.drop(p.candidate, err); err != nil {
				return nil, nil, err
			}
		}
	}
	i := slices.IndexFunc(pieces, func(p *piece) bool { return p.id() == base.SystemRange })
	if i < 0 {
		return nil, nil, fault.New(fault.NotFound, "%s", strings.Join(append([]string{
			"no data directory has a usable replica of the system range, which lists the keyspaces and topics",
		}, c.report.Skipped...), "; ")).
			WithRemedy("add the directory of another node with --data-dir, or restore the last backup")
	}
	return pieces[i], pieces, nil
}

// verify reads all records of the piece, which checks their checksums.
func (p *piece) verify(ctx context.Context) (err error) {
	var buf, from []byte
	for more := true; more && err == nil; more = from != nil {
		if buf, from, err = p.records(buf, from); err == nil {
			err = ctx.Err()
		}
	}
	if err != nil {
		return err
	}
	return new(twophase.TxnTable).Rebuild(p.source.State, p.span)
}

// cover assigns each key to the best replica that contains it. That is the replica with the newest
// span epoch and, among the replicas of one range, with the most advanced log.
func cover(replicas []*candidate) (pieces []*piece) {
	ranked := slices.Clone(replicas)
	slices.SortStableFunc(ranked, func(a, b *candidate) int {
		return cmp.Or(cmp.Compare(b.state.Descriptor.SpanEpoch, a.state.Descriptor.SpanEpoch),
			compareMarks(b.end, a.end))
	})
	for _, r := range ranked {
		for _, p := range within(pieces, r.state.Descriptor.Span) {
			if p.candidate == nil {
				p.candidate = r
				pieces = slices.Insert(pieces, firstAfter(pieces, p.span.Start), p)
			}
		}
	}
	return pieces
}

// firstAfter returns the index of the first piece that ends after the key.
func firstAfter(pieces []*piece, key []byte) int {
	return sort.Search(len(pieces), func(i int) bool { return bytes.Compare(pieces[i].span.End, key) > 0 })
}

// within returns the pieces that overlap a span, and pieces without a replica for the gaps.
func within(pieces []*piece, span base.Span) (list []*piece) {
	from := span.Start
	for _, p := range pieces[firstAfter(pieces, from):] {
		if !p.span.Overlaps(span) {
			break
		}
		if bytes.Compare(from, p.span.Start) < 0 {
			list = append(list, &piece{span: base.Span{Start: from, End: p.span.Start}})
		}
		list, from = append(list, p), p.span.End
	}
	if bytes.Compare(from, span.End) < 0 {
		list = append(list, &piece{span: base.Span{Start: from, End: span.End}})
	}
	return list
}

// describeSpan names a part of a keyspace or topic for the user.
func describeSpan(o *backups.Owner, span base.Span) string {
	whole := o.Span()
	if o.Topic != nil {
		first, _ := keys.DecodePartition(span.Start)
		end := base.Partition(o.Topic.Partitions)
		if p, err := keys.DecodePartition(span.End); err == nil && bytes.Compare(span.End, whole.End) < 0 {
			end = p.Partition
		}
		if first.Partition == end-1 {
			return fmt.Sprintf("topic %q, partition %d", o.Name(), first.Partition)
		}
		return fmt.Sprintf("topic %q, partitions %d to %d", o.Name(), first.Partition, end-1)
	}
	text := fmt.Sprintf("keyspace %q", o.Name())
	if bytes.Compare(span.Start, whole.Start) > 0 {
		text += fmt.Sprintf(" from %q", keys.UserKey(span.Start))
	}
	if bytes.Compare(span.End, whole.End) < 0 {
		text += fmt.Sprintf(" before %q", keys.UserKey(span.End))
	}
	return text
}
