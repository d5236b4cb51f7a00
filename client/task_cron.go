package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/internal/core/history"
)

// A task's cron rule is a schedule with this prefix and this header.
const (
	cronPrefix = "task."
	headerCron = "task-cron"
)

// PruneCron deletes the cron rules of the handlers' queues that none of the handlers states. Pass
// all tasks of those queues, once a deploy is complete. It deletes no other schedules.
func (c *Client) PruneCron(ctx context.Context, handlers ...TaskHandler) (deleted int, _ error) {
	queues, err := servedQueues(c, handlers)
	if err != nil {
		return 0, err
	}
	for _, q := range queues {
		names, err := q.staleCronRules(ctx)
		if err != nil {
			return deleted, err
		}
		for _, name := range names {
			if err := c.Schedules.Delete(ctx, q.name, name); err != nil {
				return deleted, err
			}
			deleted++
		}
	}
	return deleted, nil
}

// applyCronRules stores the stated rules, and warns about the others.
func (q *servedQueue) applyCronRules(ctx context.Context) error {
	for _, h := range q.handlers {
		if h.options.Cron == "" {
			continue
		}
		if err := q.putCronRule(ctx, &h.declaration); err != nil {
			return fmt.Errorf("the cron rule of task %q: %w", h.name, err)
		}
	}
	stale, err := q.staleCronRules(ctx)
	for _, name := range stale {
		q.c.warnOnce(fmt.Sprintf("queue %q has the cron rule %q, which this worker does not state; "+
			"if it is obsolete, delete it with Client.PruneCron", q.name, name))
	}
	return err
}

// retryCronRules repeats applyCronRules, which has failed with err, until the outage is over.
func (q *servedQueue) retryCronRules(ctx context.Context, err error) {
	q.c.warn(fmt.Sprintf("the worker starts before it has applied the cron rules of queue %q: %v", q.name, err))
	for n := 0; retry.ClusterDown(err) && q.c.pool.Pause(ctx, n, nil) == nil; n++ {
		err = q.applyCronRules(ctx)
	}
	if err != nil && ctx.Err() == nil {
		q.c.warn(fmt.Sprintf("cannot apply the cron rules of queue %q: %v", q.name, err))
	}
}

// putCronRule writes a rule only if it differs, because that needs the permission to manage.
func (q *servedQueue) putCronRule(ctx context.Context, d *declaration) error {
	old, err := q.c.Schedules.Get(ctx, q.name, cronPrefix+d.name)
	if err != nil && ReasonOf(err) != ReasonNotFound {
		return err
	}
	expiry := limitHeaders(0, d.options.Expires)
	sameRuns := isCronRule(&old) && headerValue(old.Headers, headerTask) == d.header() &&
		headerValue(old.Headers, headerExpires) == headerValue(expiry, headerExpires)
	if sameRuns && sameTimes(&old, &d.options) {
		return nil
	}
	_, err = q.c.Schedules.Put(ctx, q.name, cronPrefix+d.name, ScheduleDefinition{
		Cron: d.options.Cron, TimeZone: d.options.TimeZone, NoOverlap: d.options.NoOverlap,
		Headers: append([]Header{{headerTask, []byte(d.header())}, {headerCron, []byte("1")}}, expiry...),
	})
	return err
}

// sameTimes compares a stated rule with a stored one, which the cluster has normalized. It does not
// know the zone names by which the cluster replaces UTC offsets.
func sameTimes(stored *Schedule, o *TaskOptions) bool {
	fields := strings.Fields(o.Cron)
	if anyYear := len(fields) == 7 && fields[6] == "*"; anyYear {
		fields = fields[:6]
	}
	sameZone := strings.EqualFold(cmp.Or(stored.TimeZone, "UTC"), cmp.Or(o.TimeZone, "UTC"))
	return sameZone && stored.NoOverlap == o.NoOverlap && stored.Cron == strings.Join(fields, " ")
}

func isCronRule(s *Schedule) bool { return headerValue(s.Headers, headerCron) == "1" }

// statesCronRule reports whether the task or the workflow with this name has a cron rule.
func (q *servedQueue) statesCronRule(name string) bool {
	return q.handlers[name].options.Cron != "" || q.handlers[history.TaskPrefix+name].options.Cron != ""
}

// errUnstatedRule fails the run of a cron rule that the worker does not state. The task's attempts
// and backoff do not apply to it, so that a newer worker that has added the rule gets the run.
var errUnstatedRule = errors.New("this worker does not state the cron rule")

// isUnstatedRun reports whether a job comes from a cron rule that no handler states.
func (q *servedQueue) isUnstatedRun(e *Event) bool {
	return headerValue(e.Headers, headerCron) == "1" && !q.statesCronRule(e.Task())
}

// onlyIfStarted returns a handler for the run of an unstated rule. A run that has stored a step
// continues, because it may already have had effects.
func (h TaskHandler) onlyIfStarted() TaskHandler {
	return TaskHandler{declaration: h.declaration, run: func(ctx context.Context, j *job) ([]byte, error) {
		record, err := j.record.Read(ctx, false)
		if err != nil {
			return nil, err
		}
		if len(record.Steps) == 0 {
			return nil, fmt.Errorf(
				"%w %q of queue %q; if it is obsolete, delete it with Client.PruneCron after the deploy",
				errUnstatedRule, cronPrefix+h.name, h.queue.name)
		}
		return h.run(ctx, j)
	}}
}

// staleCronRules returns the names of the queue's rules that no handler states.
func (q *servedQueue) staleCronRules(ctx context.Context) (names []string, _ error) {
	for listed, err := range q.c.Schedules.List(ctx, q.name) {
		if err != nil {
			return nil, err
		}
		task, ok := strings.CutPrefix(listed.Name, cronPrefix)
		if !ok || q.statesCronRule(task) {
			continue
		}
		s, err := q.c.Schedules.Get(ctx, q.name, listed.Name) // A list omits the headers.
		if err != nil && ReasonOf(err) != ReasonNotFound {
			return nil, err
		}
		if isCronRule(&s) {
			names = append(names, s.Name)
		}
	}
	return names, nil
}
