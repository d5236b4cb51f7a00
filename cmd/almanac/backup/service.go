package backup

import (
	"context"
	"log/slog"
	"sync"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/backoff"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/archive"
	"github.com/almanacdb/almanac/internal/network/wait"
)

const (
	pruneInterval  = time.Hour
	verifyInterval = day
	// firstRetryDelay is long because a failing backup can block the cluster's writes for seconds.
	firstRetryDelay = 30 * time.Second
	// credentialsTimeout is how long authentication may fail before the service exits. A rotation
	// changes a server and the service's files at different moments, so the first failure is not
	// final. But only a restart reads the environment, a token, a password or the CAs of S3 again.
	credentialsTimeout = 15 * time.Second
)

// service is a running `almanac backup run`. It stores no state of its own: after a start, a
// backup, a prune and a verification are all due.
type service struct {
	app        *cli.App
	log        *slog.Logger
	to         *archive.Archive
	interval   time.Duration
	policy     archive.Retention
	noThrottle bool
}

// run takes backups until ctx ends, or until authentication keeps failing.
func (s *service) run(ctx context.Context) error {
	s.log.Info("backups started", "every", cli.SpanText(s.interval), "keep", cli.SpanText(s.policy.Daily))
	if s.interval < time.Minute {
		s.log.Warn("an interval below a minute can keep the cluster from merging ranges")
	}
	began := time.Now()
	err := s.backUp(ctx)
	if isDenied(err) {
		return err
	}

	// Maintenance has its own goroutine, so that a long verification delays no backup. S8 makes
	// that safe.
	var maintenance sync.WaitGroup
	defer maintenance.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	maintenance.Go(func() { s.maintain(ctx) })

	var delay time.Duration
	var rejectedAt time.Time // when authentication first failed after the last backup
	for ctx.Err() == nil {
		if needsNewCredentials(err) {
			if rejectedAt.IsZero() {
				rejectedAt = time.Now()
			}
			if time.Since(rejectedAt) >= credentialsTimeout {
				return err
			}
		}
		next := began.Add(s.interval)
		if err == nil {
			delay = 0
			rejectedAt = time.Time{}
		} else {
			delay = s.nextBackoff(delay)
			next = time.Now().Add(delay)
			s.log.Error("backup failed", cli.ErrorAttr(err), "retry_in", cli.SpanText(delay))
		}
		if !wait.Sleep(ctx, time.Until(next)) {
			break
		}
		began = time.Now()
		err = s.backUp(ctx)
	}
	s.log.Info("backups stopped")
	return nil
}

// isDenied reports whether the cluster or the backup location has denied access.
func isDenied(err error) bool {
	reason := client.ReasonOf(err)
	return reason == client.ReasonUnauthenticated || reason == "permission_denied" ||
		fault.KindOf(err) == fault.PermissionDenied
}

// needsNewCredentials reports whether authentication has failed, with the cluster or with S3.
func needsNewCredentials(err error) bool {
	return client.ReasonOf(err) == client.ReasonUnauthenticated || archive.NeedsNewCredentials(err)
}

// nextBackoff doubles the delay after a failure. The limit is the interval, but at least a minute
// and at most an hour.
func (s *service) nextBackoff(previous time.Duration) time.Duration {
	limit := min(max(s.interval, time.Minute), time.Hour)
	return backoff.Next(previous, min(firstRetryDelay, s.interval), limit)
}

// backUp takes one backup. It connects each time, and so picks up renewed certificates and a
// cluster that has replaced a lost one. If the location is full, it prunes for the next attempt.
func (s *service) backUp(ctx context.Context) error {
	began := time.Now()
	b := backupRun{interval: s.interval, noThrottle: s.noThrottle}
	err := s.app.With(ctx, func(c *client.Client) error { return b.create(ctx, s.app, c, s.to) })
	if fault.KindOf(err) == fault.DiskFull {
		policy := s.policy
		policy.Refused = b.manifest.Time()
		s.prune(ctx, policy)
	}
	if err != nil {
		return err
	}
	took := time.Since(began)
	s.log.Info("backup created", "backup", b.manifest.Name, "bytes", b.bytes, "sent_bytes", b.to.Sent(),
		"pause_ms", b.pause, "took", cli.SpanText(took))
	if took > s.interval {
		s.log.Warn("the backup took longer than the interval",
			"remedy", "if this persists, raise --every, or give the nodes more CPU")
	}
	return nil
}

// maintain prunes and verifies until ctx ends. It retries either after an hour if it fails.
func (s *service) maintain(ctx context.Context) {
	var verified time.Time
	for {
		began := time.Now()
		s.prune(ctx, s.policy)
		if began.Sub(verified) >= verifyInterval {
			if err := s.verify(ctx); err == nil {
				verified = began
			} else if ctx.Err() == nil {
				s.log.Error("verification failed", cli.ErrorAttr(err))
			}
		}
		if !wait.Sleep(ctx, time.Until(began.Add(pruneInterval))) {
			return
		}
	}
}

// prune deletes the backups that the policy does not keep, and logs the result.
func (s *service) prune(ctx context.Context, policy archive.Retention) {
	if err := s.thin(ctx, policy); err != nil && ctx.Err() == nil {
		s.log.Error("pruning failed", cli.ErrorAttr(err))
	}
}

func (s *service) thin(ctx context.Context, policy archive.Retention) error {
	names, err := s.to.List(ctx)
	if err != nil || len(names) == 0 { // An empty location is normal until the first backup succeeds.
		return err
	}
	policy.Interval = s.interval
	pruned, err := s.to.Thin(ctx, policy, time.Now())
	if err != nil {
		return err
	}
	for _, spared := range pruned.Spared {
		s.log.Info("expired backup kept", "backup", spared.Name, "reason", spared.Reason)
	}
	s.log.Info("backups pruned", "deleted", len(pruned.Backups), "freed_bytes", pruned.Bytes,
		"deferred_bytes", pruned.Deferred)
	if pruned.Versioned && pruned.Bytes > 0 {
		s.log.Info(versionedProblem, "remedy", versionedRemedy)
	}
	return nil
}

// verify reads all backups, and logs the damaged ones. It fails only if it cannot finish.
func (s *service) verify(ctx context.Context) error {
	entries, err := s.to.Entries(ctx)
	if err != nil {
		return err
	}
	entries, err = s.to.Verify(ctx, entries, func(uint64) {})
	if err != nil {
		return err
	}
	var intact, unusable int
	for _, e := range entries {
		switch {
		case e.Err == nil:
			intact++
		case archive.IsPruned(e.Err):
		case archive.IsDamage(e.Err), fault.KindOf(e.Err) == fault.Unimplemented:
			unusable++
			s.log.Error("backup cannot be restored", "backup", e.Name, "error", e.Err.Error())
		default:
			return e.Err
		}
	}
	s.log.Info("backups verified", "intact", intact, "unusable", unusable)
	return nil
}
