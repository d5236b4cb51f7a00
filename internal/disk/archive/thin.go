package archive

import (
	"context"
	"slices"
	"time"
)

// Retention is a grandfather-father-son policy for scheduled backups. Hours and days are those of
// UTC.
type Retention struct {
	All    time.Duration // up to this age, every backup is kept
	Hourly time.Duration // up to this age, the last backup of each hour is kept
	Daily  time.Duration // up to this age, the last backup of each day is kept; it overrides the others

	// Interval is the normal time between two backups.
	Interval time.Duration
}

// Thin deletes the scheduled backups that the policy does not keep. In all other respects it works
// like Prune, with the same safeguards.
func (a *Archive) Thin(ctx context.Context, policy Retention, now time.Time) (Pruned, error) {
	return a.prune(ctx, now, func(entries []Entry) map[string]bool { return policy.expired(entries, now) })
}

func (r Retention) expired(entries []Entry, now time.Time) map[string]bool {
	// Backups age only while new ones arrive. Neither the loss of the cluster nor a jump of this
	// machine's clock then deletes the backups that an operator is about to need.
	if newest := entries[len(entries)-1].Manifest.Time(); newest.Before(now) {
		now = newest
	}
	expired := make(map[string]bool)
	next := make(map[string]time.Time) // the time of the following scheduled backup, by cluster ID
	// A longer gap is an outage or a jump of the cluster's time, and does not count as age. Thinning
	// itself leaves gaps of up to two days.
	maxGap := r.Interval + min(48*time.Hour, r.Daily)
	later := now
	for _, e := range slices.Backward(entries) {
		if gap := later.Sub(e.Manifest.Time()); gap > maxGap {
			now = now.Add(-gap)
		}
		later = e.Manifest.Time()
		if m := e.Manifest; m.Scheduled {
			expired[e.Name] = !r.keeps(m, next[m.Cluster], now)
			next[m.Cluster] = m.Time()
		}
	}
	return expired
}

// keeps reports whether the policy keeps a backup whose successor was taken at the time `next`.
func (r Retention) keeps(m *Manifest, next, now time.Time) bool {
	lastOf := func(period time.Duration) bool { return !m.Time().Truncate(period).Equal(next.Truncate(period)) }
	switch {
	case m.olderThan(now.Add(-r.Daily)):
		return false
	case !m.olderThan(now.Add(-r.All)):
		return true
	case !m.olderThan(now.Add(-r.Hourly)):
		return lastOf(time.Hour)
	default:
		return lastOf(24 * time.Hour)
	}
}
