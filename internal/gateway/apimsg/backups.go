package apimsg

import (
	"maps"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/route/backups"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// BackupSnapshot describes the snapshot of a backup, which omits the owners in the spans `without`.
//
// The result includes deleted users, so that their certificates stay revoked after a restore. It
// omits tokens, logins and the secrets that sign login tokens.
func BackupSnapshot(
	cluster base.ClusterID, m *backups.Snapshot, owners []backups.Owner, access *rbac.Snapshot, without []base.Span,
) *almanacv1.BackupsBeginResponse {
	resp := &almanacv1.BackupsBeginResponse{
		Id: m.Number, Revision: uint64(m.At), PauseMs: uint32(m.Pause.Milliseconds()), ClusterId: cluster.String(),
	}
	for _, users := range [...]map[string]*rbac.User{access.Users, access.DeletedUsers} {
		for _, name := range slices.Sorted(maps.Keys(users)) {
			u := *users[name]
			u.LoggedOut = nil
			resp.Users = append(resp.Users, catalogue.UserTable.Encode(&u))
		}
	}
	for _, name := range slices.Sorted(maps.Keys(access.Roles)) {
		resp.Roles = append(resp.Roles, catalogue.RoleTable.Encode(access.Roles[name]))
	}
	for i := range owners {
		o := &owners[i]
		if slices.ContainsFunc(without, func(s base.Span) bool { return s.Contains(o.Span()) }) {
			resp.Omitted = append(resp.Omitted, BackupOwner(o))
		} else {
			resp.Owners = append(resp.Owners, BackupOwner(o))
		}
	}
	automatic := make(map[base.KeyspaceID]map[string]bool)
	for i := range owners {
		if k := owners[i].Keyspace; k != nil {
			automatic[k.ID] = owners[i].Automatic
		}
	}
	for _, r := range m.Ranges {
		if r.Keyspace != base.SystemKeyspace {
			saved := backupRange(&r)
			saved.Automatic = automatic[r.Keyspace][string(r.Span.Start)]
			resp.Ranges = append(resp.Ranges, saved)
		}
	}
	return resp
}

func backupRange(r *backups.Range) *almanacv1.BackupRange {
	m := &almanacv1.BackupRange{
		RangeId:    uint64(r.Range),
		NodeId:     uint64(r.Node),
		KeyspaceId: uint64(r.Keyspace),
		TopicId:    uint64(r.Topic),
		Horizon:    uint64(r.GCThreshold),
		LastIndex:  r.Applied.Index,
		LastTerm:   r.Applied.Term,
	}
	if p, err := keys.DecodePartition(r.Span.Start); err == nil {
		m.Partition = uint32(p.Partition)
	} else {
		m.Start = keys.UserKey(r.Span.Start)
	}
	for _, g := range r.Gaps {
		m.Gaps = append(m.Gaps, &almanacv1.BackupGap{After: uint64(g.After), Before: uint64(g.Before)})
	}
	return m
}

// BackupOwner describes a keyspace or topic in a backup. It omits the protection against deletion,
// which a restore does not apply, and earlier releases cannot decode.
func BackupOwner(o *backups.Owner) *almanacv1.BackupOwner {
	if o.Keyspace != nil {
		k := *o.Keyspace
		k.Protected = false
		m := &almanacv1.BackupOwner{
			Keyspace: k.Name, Id: uint64(k.ID), Record: catalogue.KeyspaceTable.Encode(&k), Made: uint64(o.Made),
		}
		for _, id := range o.Former {
			m.FormerIds = append(m.FormerIds, uint64(id))
		}
		m.Record = catalogue.Mark(m.Record, catalogue.KeyspaceMarks)
		return m
	}
	topic := *o.Topic
	topic.Protected = false
	m := &almanacv1.BackupOwner{
		Topic: o.Topic.Name, Id: uint64(o.Topic.ID), Record: catalogue.TopicTable.Encode(&topic),
	}
	marks := catalogue.Format5Marks
	if o.NeedsLevel10 {
		marks = catalogue.Format6Marks
	}
	m.Record = catalogue.Mark(m.Record, marks)
	for i := range o.Groups {
		group := o.Groups[i]
		group.TrustsOffsets = false // A restored topic assigns the offsets after the backup again.
		m.Groups = append(m.Groups, catalogue.GroupTable.Encode(&group))
	}
	return m
}
