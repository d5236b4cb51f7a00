package events

import (
	"context"
	"errors"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// restoreCursors creates the cursor of a Ready group in each partition that lacks it, and changes
// nothing in the others. The release with data format 9 lost the cursors in empty partitions when
// it converted a directory of format 1. Every event in such a partition was published after the
// group was created, so the cursor starts at the earliest event, whatever the group's start rule.
func (g *Gateway) restoreCursors(ctx context.Context, t *catalogue.Topic, group catalogue.Group) error {
	return g.eachRange(ctx, t, wholeTopic(t), func(partitions []base.PartitionID) (command.Header, any) {
		return command.Header{Kind: command.KindCreateGroup}, &timeline.CreateGroup{
			Group:      group.ID,
			Start:      timeline.Start{Rule: timeline.StartEarliest},
			Policy:     group.Policy,
			Partitions: partitions,
		}
	})
}

// protectFromRetention restores the cursors of all groups of a topic that has a retention.
// Retention only spares the unacked events of a group that has a cursor in their partition.
func (g *Gateway) protectFromRetention(ctx context.Context, t *catalogue.Topic) error {
	if t.Limits.RetentionMS == 0 && t.Limits.RetentionBytes == 0 {
		return nil
	}
	groups, err := router.Records(ctx, g.router, &catalogue.GroupTable, catalogue.GroupsSpan(t.ID), false)
	for i := 0; i < len(groups) && err == nil; i++ {
		if groups[i].Ready && !groups[i].Deleted {
			err = g.restoreCursors(ctx, t, groups[i])
		}
	}
	return err
}

// RestoreLostCursors protects the topics that may come from data format 1 and already have a
// retention. A node calls it once at startup, and it retries until it succeeds or ctx ends.
func (g *Gateway) RestoreLostCursors(ctx context.Context) {
	for pause := 100 * time.Millisecond; ; pause = min(2*pause, time.Minute) {
		topics, err := g.Topics(ctx)
		for i := range topics {
			if topics[i].Limits.DedupWindowMS == base.WhilePending { // the format conversion sets this value
				err = errors.Join(err, g.protectFromRetention(ctx, &topics[i]))
			}
		}
		if err == nil || sleep(ctx, pause) != nil {
			return
		}
	}
}

// hasDeletedID reports whether a new group failed to get a cursor because the partitions have a
// tombstone with the same group ID. Release 2026-12-25 restored such tombstones from the backups of
// other clusters.
func (g *Gateway) hasDeletedID(ctx context.Context, t *catalogue.Topic, group catalogue.Group) bool {
	reply, err := g.router.ReadEvents(ctx, &wire.EventRead{Topic: t.ID, From: 0, To: 1, Status: group.ID})
	if err != nil || len(reply.Status) > 0 {
		return false
	}
	current, err := g.group(ctx, t, group.Name) // another client may have deleted it just now
	return err == nil && current.ID == group.ID
}
