package backup

import (
	"context"
	"slices"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/archive"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// wasProtected reports whether the cluster of a backup had access control enabled. The backups of
// earlier releases do not record that, so they count as protected if they have users.
func wasProtected(m *archive.Manifest) bool {
	if m.AccessControl != nil {
		return *m.AccessControl
	}
	return slices.ContainsFunc(m.Users, func(record []byte) bool {
		user, err := catalogue.UserTable.Decode(record)
		return err != nil || !user.Deleted
	})
}

// checkProtection refuses to let a cluster that serves every client replace one that had access
// control, or take all its data. The restore cannot enable access control itself: backups contain
// no tokens, so that could lock the administrator out.
func (w *restoreRun) checkProtection(ctx context.Context) error {
	replacesCluster := w.users || w.awaited
	// Users alone are too weak a sign to refuse a mere copy of the data.
	copiesAll := w.whole && w.backup.AccessControl != nil
	if !replacesCluster && !copiesAll || !wasProtected(w.backup) {
		return nil
	}
	access, err := w.client.Access.WhoAmI(ctx)
	if err != nil || access.GetOn() {
		return err
	}
	evidence := "is of a cluster with access control"
	if w.backup.AccessControl == nil {
		evidence = "has users"
	}
	remedy := "run `almanac token add roots root >root.token` and `almanac access on --token-file root.token`, " +
		"and then restore with --token-file root.token"
	if !replacesCluster {
		remedy += "; or name the data that every client may see with --keyspace or --topic"
	}
	return fault.New(fault.Invalid, "backup %s %s, but this cluster would serve its data to every client",
		w.backup.Name, evidence).WithRemedy("%s", remedy)
}
