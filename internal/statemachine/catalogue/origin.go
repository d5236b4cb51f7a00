package catalogue

import (
	"crypto/sha256"
	"encoding/binary"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// tableOrigin is keyed by topic ID, then keyspace ID. Keyspaces use topic ID 0, so their records
// are adjacent.
const tableOrigin = "origin/"

// Origin is a catalogue record that says which restore supplied the data of a keyspace or topic.
// Gateways write these records during a restore.
//
// The placement service never reads Origin records, but it writes one when it deletes a keyspace.
// That record holds only the keyspace's ID and name. It is needed because an event's guard (a
// condition on keys) might still refer to the deleted keyspace by ID.
type Origin struct {
	Keyspace base.KeyspaceID // 0 for a topic
	Topic    base.TopicID    // 0 for a keyspace
	Name     string          // the name of the keyspace or topic once the restore is complete
	Source   Source
	Guards   uint64         // hash of the keyspace IDs that the restore puts into the events' guard conditions
	Opened   base.Timestamp // when the restored ranges were opened to clients; 0 while they are loading
}

// InterimSuffix is appended to the name of a keyspace or topic until its restore is complete.
const InterimSuffix = " (being restored)"

// Source identifies the data that a restore loads.
type Source struct {
	Backup base.Timestamp // the backup timestamp
	Until  base.Timestamp // versions written after this timestamp are not restored
	ID     uint64         // ID of the keyspace or topic in the backup
}

// OriginTable encodes Origin records.
var OriginTable = Table[Origin]{1, "the record of a restore", appendOrigin, readOrigin, 0}

func appendOrigin(b []byte, o *Origin) []byte {
	b = codec.AppendBytes(codec.AppendNumbers(b, uint64(o.Keyspace), uint64(o.Topic)), o.Name)
	return codec.AppendNumbers(b, uint64(o.Source.Backup), uint64(o.Source.Until), o.Source.ID, o.Guards,
		uint64(o.Opened))
}

func readOrigin(r *codec.Reader, o *Origin) {
	o.Keyspace, o.Topic, o.Name = base.KeyspaceID(r.Uvarint()), base.TopicID(r.Uvarint()), r.Text()
	o.Source = Source{Backup: base.Timestamp(r.Uvarint()), Until: base.Timestamp(r.Uvarint()), ID: r.Uvarint()}
	o.Guards, o.Opened = r.Uvarint(), base.Timestamp(r.Uvarint())
}

// OriginKey returns the key of the Origin record of a keyspace or topic. Exactly one of the two IDs
// must be non-zero.
func OriginKey(ks base.KeyspaceID, t base.TopicID) []byte {
	return orderedID(tableOrigin, uint64(t), uint64(ks))
}

// KeyspaceOriginsSpan returns the span of the Origin records of all keyspaces.
func KeyspaceOriginsSpan() base.Span {
	start := orderedID(tableOrigin, 0)
	return base.Span{Start: start, End: base.PrefixEnd(start)}
}

// nameRefBit is set in every ID that NameRef returns. Real keyspace IDs never have this bit,
// because they are taken from range IDs, which never get this large.
const nameRefBit = 1 << 62

// NameRef returns a placeholder keyspace ID that is derived from the keyspace's name. A restore
// needs it when an event's guard (a condition on keys) reads a keyspace that does not exist yet.
// The result is stored on disk, so this function must never change.
func NameRef(name string) base.KeyspaceID {
	sum := sha256.Sum256([]byte(name))
	return base.KeyspaceID(nameRefBit | binary.BigEndian.Uint64(sum[:])>>2)
}

// IsNameRef reports whether id is a placeholder that refers to a keyspace by name; see NameRef.
func IsNameRef(id base.KeyspaceID) bool { return id&nameRefBit != 0 }

// Successors maps the ID of each deleted keyspace to the ID of its successor. A successor is an
// existing keyspace that was restored, or is being restored, under the same name. The caller must
// sort `origins` by ID.
//
// There is one special case: the most recently deleted keyspace of some name was deleted before its
// restore had finished. Events whose guard conditions refer to that keyspace are still waiting for
// a replacement. Any keyspace with that name then counts as the successor, even if it was not
// restored. Until such a keyspace exists, the successor is the placeholder NameRef(name).
func Successors(existing []Keyspace, origins []Origin) map[base.KeyspaceID]base.KeyspaceID {
	names := make(map[base.KeyspaceID]string, len(existing))
	for i := range existing {
		names[existing[i].ID] = existing[i].Name
	}
	restored := make(map[string]base.KeyspaceID)
	for i := range origins {
		// If two keyspaces were restored under the same name, prefer the one whose restore has
		// finished. The other one still has a temporary name.
		o := &origins[i]
		if name, exists := names[o.Keyspace]; exists && (name == o.Name || restored[o.Name] == 0) {
			restored[o.Name] = o.Keyspace
		}
	}
	awaited := make(map[string]bool)
	for i := range origins {
		if o := &origins[i]; names[o.Keyspace] == "" {
			name, unfinished := strings.CutSuffix(o.Name, InterimSuffix)
			awaited[name] = unfinished
		}
	}
	for i := range existing {
		if k := &existing[i]; awaited[k.Name] && restored[k.Name] == 0 {
			restored[k.Name] = k.ID
		}
	}
	successors := make(map[base.KeyspaceID]base.KeyspaceID)
	for i := range origins {
		o := &origins[i]
		switch name := strings.TrimSuffix(o.Name, InterimSuffix); {
		case names[o.Keyspace] != "":
		case restored[name] != 0:
			successors[o.Keyspace] = restored[name]
		case awaited[name]:
			successors[o.Keyspace] = NameRef(name)
		}
	}
	return successors
}

// RestoreWaitEndedSpan returns the span of the record whose existence shows that a cluster that was
// formed for a restore no longer waits for it. Gateways write it.
func RestoreWaitEndedSpan() base.Span { return base.PointSpan(systemKey("restore-wait-ended")) }
