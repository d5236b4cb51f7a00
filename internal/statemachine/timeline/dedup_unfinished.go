package timeline

import "github.com/almanacdb/almanac/internal/core/fault"

// yieldsToUnfinished reports whether an unfinished or dead job keeps a new event with its ID from
// being published, even after the deduplication window. That holds for every workflow.
func (env *Env) yieldsToUnfinished(e *NewEvent) bool {
	startsWorkflow := env.rules.workflows && IsWorkflow(e.Headers)
	return e.UniqueWhileUnfinished || startsWorkflow
}

// checkUnfinishedID returns the result of publishing an event whose ID belongs to an unfinished or
// dead job, even if the ID has expired. The result is zero if no such job is in the way.
//
// An atomic request cannot be rejected once it has written an event, so it then clears mayReject.
func (a *publisher) checkUnfinishedID(e *NewEvent, mayReject bool) (Published, error) {
	holder, err := a.unfinishedJob(e.MessageID)
	if err != nil {
		return Published{}, err
	}
	switch {
	case holder == nil, e.Replace && holder.mutable(a.clockMS):
		return Published{}, nil
	case e.Replace && mayReject:
		// The outbox relays of earlier releases would retry any other kind of error forever.
		f := fault.New(fault.Invalid, "cannot replace the job %q with a workflow, because it is already due",
			e.MessageID).WithRemedy("cancel the job and wait for its end, or use another ID")
		return Published{Outcome: OutcomeRejected, Rejection: f}, nil
	}
	return Published{Outcome: OutcomeDuplicate, Position: holder.Position, Handle: holder.Handle}, nil
}

// unfinishedJob returns the event with a message ID if it is unfinished or dead, and otherwise nil.
func (a *publisher) unfinishedJob(id string) (*Event, error) {
	groups, err := a.p.liveGroups(a.v)
	if err != nil {
		return nil, err
	}
	taken, ok := a.taken[id]
	if !ok {
		search := jobSearch{r: a.v, p: a.p, groups: groups}
		if err := search.byID(id); err != nil {
			return nil, err
		}
		return search.newest, nil
	}
	e, err := a.p.findEvent(a.v, a.clockMS, &Ref{Position: taken.now})
	if err != nil {
		return nil, err
	}
	if e == nil {
		return nil, nil
	}
	mayRun, err := a.p.mayRun(a.v, groups, e)
	if err != nil {
		return nil, err
	}
	if !mayRun {
		return nil, nil
	}
	return e, nil
}
