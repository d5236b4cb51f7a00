package events

import (
	"context"
	"errors"
	"time"

	"github.com/almanacdb/almanac/internal/core/backoff"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// RestoreCursors creates a group's cursor in each partition that lacks one. The group must be
// marked Ready in the catalogue.
//
// This repairs a bug in the release that used data format 9. When that release upgraded a data
// directory from format 1, it lost the cursors of empty partitions. Such a partition was empty when
// the group already existed, so the group must receive all of its events. The new cursor therefore
// starts at the earliest event, regardless of the group's start rule.
func (g *Gateway) RestoreCursors(ctx context.Context, t *catalogue.Topic, group catalogue.Group) error {
	return g.eachRange(ctx, t, wholeTopic(t), func(partitions []base.PartitionID) (command.Header, any) {
		return command.Header{Kind: command.KindCreateGroup}, &timeline.CreateGroup{
			Group:      group.ID,
			Start:      timeline.Start{Rule: timeline.StartEarliest},
			Policy:     group.Policy,
			Partitions: partitions,
		}
	})
}

// protectFromRetention recreates any missing group cursors in a topic that has a retention limit.
// In a partition without a group's cursor, retention would delete events that the group has not
// acked.
func (g *Gateway) protectFromRetention(ctx context.Context, t *catalogue.Topic) error {
	if t.Limits.RetentionMS == 0 && t.Limits.RetentionBytes == 0 {
		return nil
	}
	groups, err := router.Records(ctx, g.router, &catalogue.GroupTable, catalogue.GroupsSpan(t.ID), false)
	for i := 0; i < len(groups) && err == nil; i++ {
		if groups[i].Ready && !groups[i].Deleted {
			err = g.RestoreCursors(ctx, t, groups[i])
		}
	}
	return err
}

// RestoreLostCursors recreates consumer group cursors that were lost when a data directory was
// upgraded from format 1. It repairs only topics that have a retention limit, because without a
// cursor, retention could delete unacked events. A node calls it once at startup. It retries until
// it succeeds or ctx ends.
func (g *Gateway) RestoreLostCursors(ctx context.Context) {
	for n := 0; ; n++ {
		topics, err := g.Topics(ctx)
		for i := range topics {
			// The conversion from data format 1 sets the dedup window to WhilePending. Users can
			// choose that value too, so this may include other topics.
			if topics[i].Limits.DedupWindowMS == base.WhilePending {
				err = errors.Join(err, g.protectFromRetention(ctx, &topics[i]))
			}
		}
		if err == nil || sleep(ctx, backoff.Nth(n, 100*time.Millisecond, time.Minute)) != nil {
			return
		}
	}
}

// hasDeletedID reports whether a new consumer group has reused the ID of a deleted group. The old
// group's tombstone then prevents the new group from getting a cursor.
//
// This can happen in a cluster where release 2026-12-25 restored another cluster's backup. That
// release also restored the other cluster's group tombstones.
func (g *Gateway) hasDeletedID(ctx context.Context, t *catalogue.Topic, group catalogue.Group) bool {
	reply, err := g.router.ReadEvents(ctx, &wire.EventRead{Topic: t.ID, From: 0, To: 1, Status: group.ID})
	if err != nil || len(reply.Status) > 0 {
		return false
	}
	// look the group up again, because another client may have just deleted it
	current, err := g.group(ctx, t, group.Name)
	return err == nil && current.ID == group.ID
}
