package backup

import (
	"context"
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

const waitEnded = "the cluster no longer waits for a restore, and now serves applications"

// clusterStatus returns nil if the caller may restore, but lacks the permission to view the status.
func clusterStatus(ctx context.Context, c *client.Client) (*almanacv1.StatusResponse, error) {
	status, err := c.Cluster.Status(ctx)
	if client.ReasonOf(err) == "permission_denied" {
		return nil, nil
	}
	return status, err
}

// inspectCluster finds out whether the cluster waits for a restore. If such a cluster must advance
// its time for the backup, inspectCluster prints a warning.
func (w *restoreRun) inspectCluster(ctx context.Context) error {
	status, err := clusterStatus(ctx, w.client)
	if err != nil {
		return err
	}
	w.awaited = status.GetAwaitsRestore()
	now := base.Timestamp(status.GetRevision())
	lead := time.Duration(base.Timestamp(w.backup.Revision).Millis()-now.Millis()) * time.Millisecond
	w.advanceTime = w.awaited && now != 0 && lead > 0
	if w.advanceTime {
		w.warn("backup %s is %s ahead of this cluster; unless the nodes' clocks are behind, the restored cluster will "+
			"stay that far ahead of them, so events that are scheduled for a certain time will fall due early",
			w.backup.Name, cli.SpanText(max(lead.Round(time.Second), time.Second)))
	}
	return nil
}

// confirmAdvance asks the user before the restore advances the cluster's time.
func (w *restoreRun) confirmAdvance(skipPrompt bool) error {
	if !w.advanceTime {
		return nil
	}
	return w.app.Confirm(skipPrompt, true, "advancing the cluster's time")
}

// confirmIncomplete asks the user before a restore of only a part of the backup ends the wait.
func (w *restoreRun) confirmIncomplete(skipPrompt bool) error {
	if !w.awaited {
		return nil
	}
	omitsUsers := !w.users && slices.ContainsFunc(w.backup.Users, isOrdinaryUser)
	if omitsUsers {
		w.warn("the backup's users will be missing, so they cannot log in; to restore them, add --users")
	}
	omitsData := len(w.targets) < len(w.backup.Owners)
	if omitsData {
		w.warn("some keyspaces or topics of the backup will be missing, and cannot be restored under their names " +
			"once an application has created them; to restore all, omit --keyspace and --topic")
	}
	if !omitsUsers && !omitsData {
		return nil
	}
	return w.app.Confirm(skipPrompt, true, "opening the cluster to applications with a part of the backup")
}

// isOrdinaryUser reports whether a record of a backup is a user that --users would create.
func isOrdinaryUser(record []byte) bool {
	user, err := catalogue.UserTable.Decode(record)
	return err == nil && user.Name != rbac.Root && !user.Deleted
}
