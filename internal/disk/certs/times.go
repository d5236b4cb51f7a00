package certs

import "time"

// Times returns the current time and the cluster's time. They differ only while the cluster is
// ahead of its clocks. Either of them can then be the wrong one, so a certificate may be valid at
// either, and a new certificate is valid at both.
func (d Dir) Times() (now, cluster time.Time) {
	if d.ClusterTimes != nil {
		return d.ClusterTimes()
	}
	now = d.Now()
	return now, now
}

// AtEitherTime returns nil if a check passes at one of the Times, and otherwise its error at the
// current time.
func (d Dir) AtEitherTime(check func(time.Time) error) error {
	now, cluster := d.Times()
	err := check(now)
	if err != nil && cluster.After(now) && check(cluster) == nil {
		return nil
	}
	return err
}
