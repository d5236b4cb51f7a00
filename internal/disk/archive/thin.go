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
	// Refused is the cluster's time of a backup for which the location had no space, if any.
	Refused time.Time
}

// Thin deletes the scheduled backups that the policy does not keep. In all other respects it works
// like Prune, with the same safeguards.
func (a *Archive) Thin(ctx context.Context, policy Retention, now time.Time) (Pruned, error) {
	return a.prune(ctx, now, func(entries []Entry) map[string]bool { return policy.expired(entries, now) })
}

func (r Retention) expired(entries []Entry, now time.Time) map[string]bool {
	// A longer gap is an outage or a jump of the cluster's time, and does not count as age.
	// Thinning itself leaves gaps of up to two days.
	maxGap := r.Interval + min(48*time.Hour, r.Daily)
	// Backups age only while new ones arrive. Neither the loss of the cluster nor a jump of this
	// machine's clock then deletes the backups that an operator is about to need.
	newest := entries[len(entries)-1].Manifest.Time()
	if r.Refused.After(newest) { // Otherwise nothing would ever expire in a full location.
		newest = newest.Add(min(r.Refused.Sub(newest), maxGap))
	}
	if newest.Before(now) {
		now = newest
	}
	expired := make(map[string]bool)
	next := make(map[string]time.Time) // the time of the following scheduled backup, by cluster ID
	var gaps time.Duration
	later := newest
	for _, e := range slices.Backward(entries) {
		m := e.Manifest
		if gap := later.Sub(m.Time()); gap > maxGap {
			gaps += gap
		}
		later = m.Time()
		if m.Scheduled {
			// A backup must be old by both clocks, and the cluster's may be far ahead.
			age := min(now.Sub(m.Made), newest.Sub(m.Time())) - gaps
			expired[e.Name] = !r.keeps(m, age, next[m.Cluster])
			next[m.Cluster] = m.Time()
		}
	}
	return expired
}

// keeps reports whether the policy keeps a backup whose successor was taken at the time `next`.
func (r Retention) keeps(m *Manifest, age time.Duration, next time.Time) bool {
	lastOf := func(period time.Duration) bool { return !m.Time().Truncate(period).Equal(next.Truncate(period)) }
	switch {
	case age > r.Daily:
		return false
	case age <= r.All:
		return true
	case age <= r.Hourly:
		return lastOf(time.Hour)
	default:
		return lastOf(24 * time.Hour)
	}
}
