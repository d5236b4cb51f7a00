package grpcapi

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/backups"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// backupsServer is the Backups service.
type backupsServer struct {
	almanacv1.UnsafeBackupsServer
	*errorEncoder
	accounts  *accounts
	backups   Backups
	catalogue Catalogue
	cluster   base.ClusterID
}

// Begin implements almanacv1.BackupsServer.
func (s *backupsServer) Begin(
	ctx context.Context, r *almanacv1.BackupsBeginRequest,
) (*almanacv1.BackupsBeginResponse, error) {
	without, err := s.backups.ExcludedSpans(ctx, r.Without)
	if err != nil {
		return nil, s.status(err)
	}
	type found struct {
		snapshot *backups.Snapshot
		err      error
	}
	result := make(chan found, 1)
	s.backups.Begin(ctx, without, func(m *backups.Snapshot, err error) { result <- found{m, err} })
	f := <-result // Begin calls back soon after ctx is cancelled, so this cannot hang
	if f.err != nil {
		return nil, s.status(s.backups.Explain(ctx, f.err))
	}
	m := f.snapshot
	owners, err := s.backups.Catalogue(ctx, m.At)
	var access *rbac.Snapshot
	if err == nil {
		access, err = s.backups.Access(ctx, m.At)
	}
	if err == nil {
		err = s.backups.MarkLevel(ctx, m.At, owners)
	}
	if err != nil {
		s.backups.End(m.Number, m.Nodes())
		return nil, s.status(err)
	}
	return apimsg.BackupSnapshot(s.cluster, m, owners, access, without), nil
}

func ownerOf(m *almanacv1.BackupOwner) (o backups.Owner, err error) {
	record, marks := catalogue.Unmark(m.GetRecord())
	if m.GetTopic() == "" {
		k, err := catalogue.KeyspaceTable.Decode(record)
		if err == nil && k.ID == base.SystemKeyspace {
			err = fault.New(fault.Invalid, "cannot restore keyspace %q: it holds the cluster's catalogue",
				k.Name)
		}
		o.Keyspace, o.Made = &k, base.Timestamp(m.GetMade())
		return o, err
	}
	if marks > catalogue.Format6Marks {
		return o, fault.New(fault.Unimplemented, "topic %q is from the backup of a later release", m.GetTopic()).
			WithRemedy("upgrade the cluster first")
	}
	o.NeedsLevel10 = marks == catalogue.Format6Marks
	t, err := catalogue.TopicTable.Decode(record)
	o.Topic = &t
	for i := 0; i < len(m.GetGroups()) && err == nil; i++ {
		var g catalogue.Group
		record, _ := catalogue.Unmark(m.GetGroups()[i])
		g, err = catalogue.GroupTable.Decode(record)
		o.Groups = append(o.Groups, g)
	}
	return o, err
}

// Chunk implements almanacv1.BackupsServer.
func (s *backupsServer) Chunk(
	ctx context.Context, r *almanacv1.BackupsChunkRequest,
) (*almanacv1.BackupsChunkResponse, error) {
	req := &wire.BackupRead{Backup: r.Id, From: r.From, Bytes: backups.ChunkBytes, Known: r.Known, NoThrottle: r.Hurry}
	c, err := s.backups.Read(ctx, base.NodeID(r.NodeId), base.RangeID(r.RangeId), req)
	return &almanacv1.BackupsChunkResponse{Records: c.Records, Next: c.Next, Same: c.Same}, s.status(err)
}

// End implements almanacv1.BackupsServer.
func (s *backupsServer) End(
	ctx context.Context, r *almanacv1.BackupsEndRequest,
) (*almanacv1.BackupsEndResponse, error) {
	nodes := make([]base.NodeID, len(r.NodeIds))
	for i, id := range r.NodeIds {
		nodes[i] = base.NodeID(id)
	}
	s.backups.End(r.Id, nodes)
	if r.SavedRevision != 0 {
		if err := s.backups.RecordSuccess(ctx, base.Timestamp(r.SavedRevision), r.IntervalMs); err != nil {
			return nil, s.status(err)
		}
	}
	return &almanacv1.BackupsEndResponse{}, nil
}

// Load implements almanacv1.BackupsServer.
func (s *backupsServer) Load(
	ctx context.Context, r *almanacv1.BackupsLoadRequest,
) (*almanacv1.BackupsLoadResponse, error) {
	if r.Abort {
		return s.abort(ctx)
	}
	targets := make([]backups.Target, len(r.Targets))
	for i, m := range r.Targets {
		var err error
		if targets[i], err = targetOf(m, base.Timestamp(r.Revision)); err != nil {
			return nil, s.status(err)
		}
		targets[i].SameCluster = r.ClusterId == s.cluster.String()
		targets[i].AdvanceTime = r.AdvanceTime
	}
	var err error
	if len(r.Users)+len(r.Roles) > 0 {
		err = s.restoreAccess(ctx, r)
	}
	switch {
	case err != nil, len(targets) == 0:
	case r.Check:
		for i := 0; i < len(targets) && err == nil; i++ {
			err = s.backups.Check(ctx, &targets[i], r.Resume)
			describeTarget(r.Targets[i], &targets[i])
		}
		if err == nil {
			err = s.backups.CheckMemory(ctx, targets)
		}
	case r.Open:
		err = s.backups.Open(ctx, targets)
	case len(targets) != 1:
		err = fault.New(fault.Invalid, "a restore request has %d targets, but must have exactly one unless it sets "+
			"the field \"check\" or \"open\"",
			len(targets))
	case targets[0].ID == 0:
		err = s.backups.CreateTarget(ctx, &targets[0], r.Resume)
		r.Targets[0].Id, r.Targets[0].Restore = targets[0].ID, uint64(targets[0].Restore.Name)
		describeTarget(r.Targets[0], &targets[0])
	default:
		err = s.backups.Load(ctx, &targets[0], r.Records, r.Resume)
	}
	if err != nil {
		return nil, s.status(err)
	}
	for _, t := range r.Targets {
		t.Owner, t.Ranges = nil, nil // no need to echo what the caller sent
	}
	return &almanacv1.BackupsLoadResponse{Targets: r.Targets}, nil
}

// describeTarget copies what Backups.Check found out about the restore target t into the API
// message m.
func describeTarget(m *almanacv1.BackupTarget, t *backups.Target) {
	m.Note, m.Complete, m.ErasesUntil = t.Note(), t.Complete, uint64(t.ErasesUntil)
	m.GuardsCanWait = true // The commands of 0.5.0 read this field.
}

// abort discards the data of all unfinished restores.
func (s *backupsServer) abort(ctx context.Context) (*almanacv1.BackupsLoadResponse, error) {
	owners, err := s.backups.Abort(ctx)
	if err != nil {
		return nil, s.status(err)
	}
	aborted := &almanacv1.BackupsAborted{}
	for i := range owners {
		aborted.Owners = append(aborted.Owners, apimsg.BackupOwner(&owners[i]))
	}
	return &almanacv1.BackupsLoadResponse{Aborted: aborted}, nil
}

// targetOf converts an API message to a restore target. The argument `from` is the backup's
// timestamp.
func targetOf(m *almanacv1.BackupTarget, from base.Timestamp) (t backups.Target, err error) {
	t.Name, t.ID, t.Keyspaces, t.HasGroups = m.Name, m.Id, m.Keyspaces, m.HasGroups
	t.Restore = command.Restore{Name: base.Timestamp(m.Restore), Backup: from, Until: base.Timestamp(m.Revision)}
	for _, r := range m.Ranges {
		p := backups.Part{Start: r.Start, From: base.Partition(r.Partition), GCThreshold: base.Timestamp(r.Horizon)}
		p.Automatic = r.Automatic
		for _, g := range r.Gaps {
			p.Gaps = append(p.Gaps, command.Gap{After: base.Timestamp(g.After), Before: base.Timestamp(g.Before)})
		}
		t.Parts = append(t.Parts, p)
	}
	if t.Owner, err = ownerOf(m.Owner); err == nil {
		err = catalogue.CheckName("keyspace or topic", m.Name)
	}
	return t, err
}
