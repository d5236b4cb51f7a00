// Package salvage builds a backup from the data directories of stopped nodes, for a cluster that
// has permanently lost its quorum. It works on copies of the stores, and never starts a replica.
// DESIGN.md explains how it chooses between replicas and resolves transactions.
package salvage

import (
	"context"
	"fmt"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/archive"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/disk/statestore"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/backups"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// Source is a writable copy of one node's stores.
type Source struct {
	Name  string // the data directory, for messages
	Log   *logstore.Store
	State engine.Engine
	// LogLost is set if Log is an empty substitute for a corrupt log store.
	LogLost bool
}

// Salvage is the data that can be recovered from some sources. It serves that data like a cluster
// serves the snapshot of a backup.
type Salvage struct {
	// Report describes what the data may lack.
	Report archive.Salvage
	// AccessControl is set if the cluster had access control enabled.
	AccessControl bool

	snapshot *almanacv1.BackupsBeginResponse
	pieces   map[uint64]*piece // by the range ID in the snapshot
}

// readers is how many ranges a backup of the salvaged data reads at once.
const readers = 2

// From applies the logs of the sources, chooses a replica for each key, and resolves the prepared
// transactions. It changes the sources.
func From(ctx context.Context, cluster base.ClusterID, sources []*Source) (*Salvage, error) {
	s := &Salvage{pieces: make(map[uint64]*piece)}
	c := &candidates{dropped: make(map[replicaID]bool), report: &s.Report}
	for _, source := range sources {
		if err := c.add(source); err != nil {
			return nil, err
		}
	}
	system, pieces, err := c.choose(ctx)
	if err != nil {
		return nil, err
	}
	owners, err := backups.ReadCatalogue(system.read)
	if err != nil {
		return nil, err
	}
	unused, err := readCounters(system)
	if err != nil {
		return nil, err
	}
	deleted := func(key []byte) bool { return isDeleted(key, owners, unused) }
	if err := resolveTransactions(ctx, pieces, deleted, &s.Report); err != nil {
		return nil, err
	}
	access, err := backups.ReadAccess(system.read)
	if err != nil {
		return nil, err
	}
	s.AccessControl = access.Rules.On
	// A restored cluster issues only revisions above that of the backup.
	snapshot := &backups.Snapshot{At: system.state.Bound}
	for _, r := range c.replicas {
		snapshot.At = max(snapshot.At, r.state.Bound, r.state.LastTimestamp, r.state.Clock)
	}
	snapshot.At = snapshot.At.Ceil()
	s.Report.Ranges = append(s.Report.Ranges, system.describe("the catalogue of keyspaces, topics, groups and users"))
	var omitted []base.Span
	for i := range owners {
		o := &owners[i]
		own := within(pieces, o.Span())
		o.NeedsLevel10 = o.Topic != nil && slices.ContainsFunc(own, func(p *piece) bool {
			return p.candidate != nil && p.state.FeatureLevel >= backups.Format6Level
		})
		if slices.ContainsFunc(own, func(p *piece) bool { return p.candidate != nil && p.state.Restoring() }) {
			omitted = append(omitted, o.Span())
			s.Report.Missing = append(s.Report.Missing, describeSpan(o, o.Span())+", whose restore had not finished")
			continue
		}
		for _, p := range own {
			snapshot.Ranges = append(snapshot.Ranges, s.include(o, p))
			if p.candidate != nil && c.lacksCommitted(p.candidate) {
				s.Report.Missing = append(s.Report.Missing,
					"the latest writes to "+describeSpan(o, p.span)+", which only damaged replicas had")
			}
		}
	}
	s.reportUnlisted(system, pieces, owners, unused)
	s.snapshot = apimsg.BackupSnapshot(cluster, snapshot, owners, access, omitted)
	return s, nil
}

// include adds a piece of a keyspace or topic to the backup and to the report.
func (s *Salvage) include(o *backups.Owner, p *piece) backups.Range {
	// A stale replica can supply several pieces, and a missing piece has no range. Real range IDs
	// never get as large as the substitute.
	id := 1<<62 + uint64(len(s.pieces))
	saved := wire.SavedRange{Span: p.span}
	if o.Topic != nil {
		saved.Topic = o.Topic.ID
	} else {
		saved.Keyspace = o.Keyspace.ID
	}
	if p.candidate == nil {
		s.Report.Missing = append(s.Report.Missing, describeSpan(o, p.span))
		if o.Keyspace != nil && !slices.Contains(s.Report.PartialKeyspaces, uint64(o.Keyspace.ID)) {
			s.Report.PartialKeyspaces = append(s.Report.PartialKeyspaces, uint64(o.Keyspace.ID))
		}
	} else {
		if s.pieces[uint64(p.id())] == nil {
			id = uint64(p.id())
		}
		saved.GCThreshold, saved.Gaps = p.state.GCThreshold, p.state.Gaps.List()
		s.Report.Ranges = append(s.Report.Ranges, p.describe(describeSpan(o, p.span)))
	}
	// The log position stays 0, because no replica had these records at any position.
	saved.Range, s.pieces[id] = base.RangeID(id), p
	return backups.Range{SavedRange: saved, Node: base.NodeID(1 + len(s.pieces)%readers)}
}

func (p *piece) describe(span string) archive.SalvagedRange {
	return archive.SalvagedRange{
		ID: uint64(p.id()), Span: span, Directory: p.source.Name,
		Last: uint64(max(p.state.LastTimestamp, p.state.Clock)),
	}
}

// reportUnlisted reports the keyspaces and topics that are newer than a stale catalogue as missing.
// Any other range without an owner belongs to a deleted keyspace or topic.
func (s *Salvage) reportUnlisted(system *piece, pieces []*piece, owners []backups.Owner, unused catalogue.Counters) {
	for _, p := range pieces {
		d := &p.state.Descriptor
		kind, id, next := "keyspace", uint64(d.Keyspace), uint64(unused.Range)
		if d.Topic != 0 {
			kind, id, next = "topic", uint64(d.Topic), uint64(unused.Topic)
		}
		owned := slices.ContainsFunc(owners, func(o backups.Owner) bool { return o.Span().Overlaps(p.span) })
		if p == system || id < next || owned {
			continue
		}
		text := fmt.Sprintf("the %s with ID %d, which is newer than the catalogue in %s", kind, id, system.source.Name)
		if !slices.Contains(s.Report.Missing, text) {
			s.Report.Missing = append(s.Report.Missing, text)
		}
	}
}

// readCounters returns the lowest IDs that the catalogue has not assigned yet.
func readCounters(system *piece) (catalogue.Counters, error) {
	found, err := system.read(base.PointSpan(catalogue.CountersKey()))
	if err != nil || len(found[0].KVs) == 0 {
		return catalogue.Counters{}, err
	}
	return catalogue.CounterTable.Decode(found[0].KVs[0].Value)
}

// isDeleted reports whether a key belongs to a keyspace or topic that the catalogue has created and
// no longer lists.
func isDeleted(key []byte, owners []backups.Owner, unused catalogue.Counters) bool {
	if slices.ContainsFunc(owners, func(o backups.Owner) bool { return o.Span().Overlaps(base.PointSpan(key)) }) {
		return false
	}
	if p, err := keys.DecodePartition(key); err == nil {
		return p.Topic < unused.Topic
	}
	keyspace, _, err := keys.DecodeUser(key)
	return err == nil && base.RangeID(keyspace) < unused.Range // a keyspace has the ID of its first range
}

// Snapshot describes the salvaged data.
func (s *Salvage) Snapshot() *almanacv1.BackupsBeginResponse { return s.snapshot }

// Chunk returns records of a range in the snapshot. It is safe for concurrent use.
//
// It never reports a chunk as known. An existing chunk may be corrupt, and the salvaged backup may
// be the only copy of the data.
func (s *Salvage) Chunk(
	ctx context.Context, r *almanacv1.BackupsChunkRequest,
) (*almanacv1.BackupsChunkResponse, error) {
	p := s.pieces[r.GetRangeId()]
	switch {
	case ctx.Err() != nil:
		return nil, ctx.Err()
	case p == nil:
		return nil, fault.New(fault.RangeNotFound, "range %d was not salvaged", r.GetRangeId())
	case p.candidate == nil:
		return &almanacv1.BackupsChunkResponse{}, nil
	}
	records, next, err := p.records(make([]byte, 0, 2*backups.ChunkBytes), r.GetFrom())
	if err != nil {
		return nil, err
	}
	return &almanacv1.BackupsChunkResponse{Records: records, Next: next}, nil
}

// records reads one chunk of the piece.
func (p *piece) records(buf, from []byte) (records, next []byte, err error) {
	narrowed := *p.state
	narrowed.Descriptor.Span = p.span
	return statestore.ReadRecords(buf, p.source.State, &narrowed, from, backups.ChunkBytes)
}

// read implements backups.Reader.
func (p *piece) read(spans ...base.Span) (results []mvcc.RangeResult, err error) {
	results = make([]mvcc.RangeResult, len(spans))
	for i := 0; i < len(spans) && err == nil; i++ {
		results[i], err = mvcc.Range(p.source.State, spans[i], mvcc.RangeOptions{}, nil)
	}
	return results, err
}
