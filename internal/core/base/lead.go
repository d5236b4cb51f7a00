package base

// MaxLeadMS is how far the cluster's time may be ahead of the median wall clock before the
// difference counts as a Lead.
const MaxLeadMS = 60_000

// Lead describes a jump of the cluster's time that real time has not made (T6). Data from before
// the jump looks older than it is, while data from after it ages normally. The zero Lead means that
// there is no such jump.
type Lead struct {
	MS      int64 // how far the cluster's time is ahead of the median wall clock
	SinceMS int64 // the cluster's time when the lead last grew
}

// Leads reports whether the cluster's time is more than MaxLeadMS ahead of the median wall clock.
func Leads(nowMS, medianMS int64) bool { return nowMS-medianMS > MaxLeadMS }

// Updated returns the lead for new readings of the cluster's time and of the median wall clock. It
// ignores changes of up to MaxLeadMS, so the result rarely differs from l.
func (l Lead) Updated(nowMS, medianMS int64) Lead {
	switch ms := nowMS - medianMS; {
	case !Leads(nowMS, medianMS):
		return Lead{}
	case ms > l.MS+MaxLeadMS:
		return Lead{MS: ms, SinceMS: nowMS}
	case ms < l.MS-MaxLeadMS:
		return Lead{MS: ms, SinceMS: l.SinceMS}
	}
	return l
}

// ClockFor returns the time by which data with a lifetime of keepMS expires. That is the median
// wall clock, until all data from before the jump has had its lifetime. Later data has the
// cluster's times, so the median would keep it too long.
func (l Lead) ClockFor(nowMS, keepMS int64) int64 {
	if nowMS-keepMS < l.SinceMS {
		return nowMS - l.MS
	}
	return nowMS
}

// Expiry returns the cluster's time at which ClockFor reaches startMS + keepMS.
func (l Lead) Expiry(startMS, keepMS int64) int64 {
	return max(startMS, min(startMS+l.MS, l.SinceMS)) + keepMS
}
