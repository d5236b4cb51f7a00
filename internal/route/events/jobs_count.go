package events

import "context"

// maxErrorGroups limits the memory of a count. A page ends before it would have more groups, so
// many rare errors cannot hide a frequent one that follows them.
const maxErrorGroups = 500

// ErrorGroup counts the jobs whose last errors have the same pattern.
type ErrorGroup struct {
	Jobs         uint64
	Example      string // the most recent of the errors
	LastFailedMS int64
}

// JobCounts counts the jobs of one page.
type JobCounts struct {
	Jobs    uint64
	Snoozed uint64                 // a part of Jobs
	Errors  map[string]*ErrorGroup // by pattern
	Next    *JobMark               // nil after the last page
}

// CountJobs counts one page of the selected jobs, and optionally groups them by error.
func (g Groups) CountJobs(ctx context.Context, q *JobQuery, byError bool) (c JobCounts, err error) {
	c.Errors = map[string]*ErrorGroup{}
	c.Next, err = g.Jobs(ctx, q, func(j *Job) bool {
		if byError && !c.addError(j) {
			return false
		}
		c.Jobs++
		if j.State == JobSnoozed {
			c.Snoozed++
		}
		return true
	})
	return c, err
}

// addError counts a job's error. It returns false if that would need one group too many.
func (c *JobCounts) addError(j *Job) bool {
	pattern := appendErrorPattern(make([]byte, 0, 128), j.Error) // Only a new group allocates.
	group := c.Errors[string(pattern)]
	if group == nil {
		if len(c.Errors) == maxErrorGroups {
			return false
		}
		group = new(ErrorGroup)
		c.Errors[string(pattern)] = group
	}
	group.Jobs++
	if j.FailedMS >= group.LastFailedMS {
		group.Example, group.LastFailedMS = j.Error, j.FailedMS
	}
	return true
}
