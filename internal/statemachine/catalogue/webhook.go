package catalogue

import (
	"encoding/binary"
	"fmt"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// WebhookPrefixes is the history of the prefixes of a group's webhook IDs. A prefix is a random
// value that makes the position of an event unique among all groups and clusters.
//
// An event must keep its ID, so a prefix is never replaced: each further one applies only to the
// events that are written after its timestamp. A restore adds one, because a restored topic reuses
// the positions that the original assigned after the backup.
//
// The value is a sequence of encoded pairs of a timestamp and a prefix. It is a string so that
// records stay comparable. It is empty in groups from before feature level 5.
type WebhookPrefixes string

// With returns the history with a further prefix for the events that are written after a timestamp.
// The first prefix of a history applies to all earlier events too.
func (h WebhookPrefixes) With(after base.Timestamp, prefix string) WebhookPrefixes {
	return WebhookPrefixes(codec.AppendBytes(binary.AppendUvarint([]byte(h), uint64(after)), prefix))
}

// WebhookPrefix returns the prefix of the webhook ID of an event that was last written at the given
// timestamp. An event cannot be written again once it is due.
func (g *Group) WebhookPrefix(written base.Timestamp) (prefix string) {
	if g.Push.Prefixes == "" { // as in releases without random prefixes
		return fmt.Sprintf("%d_%d", g.Topic, g.ID)
	}
	for r := codec.NewReader([]byte(g.Push.Prefixes)); r.Len() > 0; {
		if after, next := base.Timestamp(r.Uvarint()), r.Text(); prefix == "" || written > after {
			prefix = next
		}
	}
	return prefix
}

// RenewWebhookPrefix gives the events that are written after a timestamp a new prefix. All earlier
// events keep their IDs, even if the group later moves to another topic ID.
func (g *Group) RenewWebhookPrefix(after base.Timestamp, prefix string) {
	if g.Push.Prefixes == "" {
		g.Push.Prefixes = g.Push.Prefixes.With(0, g.WebhookPrefix(0))
	}
	g.Push.Prefixes = g.Push.Prefixes.With(after, prefix)
}
