package auth

import (
	"context"
	"errors"
	"strings"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// ErrAwaitsRestore is the cause of the errors that CheckRestored returns.
var ErrAwaitsRestore = errors.New("it was started with --for-restore, and waits for a restore")

// CheckRestored returns an error of kind Unavailable while the cluster waits for a restore. It must
// precede authentication: the application's user does not exist yet, and workers exit after a
// denial.
func (g *Authorizer) CheckRestored(ctx context.Context) error {
	if g.opts.AwaitsRestore == nil || !g.opts.AwaitsRestore(ctx) {
		return nil
	}
	return fault.Wrap(fault.Unavailable, ErrAwaitsRestore, "the cluster does not serve applications yet").
		WithRemedy("run `almanac restore LOCATION --users`; to use the cluster without a restore, run " +
			"`almanac restore --abort`")
}

// servedBeforeRestore reports whether a method works while the cluster waits for a restore. The
// operator needs these methods to prepare the cluster and to restore it.
func servedBeforeRestore(method string) bool {
	switch method {
	case almanacv1.Backups_Load_FullMethodName, almanacv1.Keyspaces_List_FullMethodName:
		return true
	case almanacv1.KV_Stream_FullMethodName:
		// The handler rejects each call. If the stream failed, their outcomes would be unknown.
		return true
	case almanacv1.Cluster_Routes_FullMethodName:
		return false
	}
	return strings.HasPrefix(method, "/almanac.v1.Cluster/") || strings.HasPrefix(method, "/almanac.v1.Access/")
}
