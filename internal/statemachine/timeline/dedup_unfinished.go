package timeline

// yieldsToUnfinished reports whether an unfinished or dead job keeps a new event with its ID from
// being published, even after the deduplication window. That holds for every workflow.
func (env *Env) yieldsToUnfinished(e *NewEvent) bool {
	startsWorkflow := env.rules.workflows && IsWorkflow(e.Headers)
	return e.UniqueWhileUnfinished || startsWorkflow
}

// checkID is checkHolder below KeyedIDLevel.
func (a *publisher) checkID(e *NewEvent, j *evaluation) error {
	if j.taken.freeMS != 0 && !e.ignoresWindow() {
		j.result = duplicateOf(j.taken.located)
		return nil
	}
	if !a.yieldsToUnfinished(e) {
		return nil
	}
	groups, err := a.p.liveGroups(a.v)
	if err != nil {
		return err
	}
	holder, err := a.unfinishedJob(groups, j.name)
	if err != nil {
		return err
	}
	switch {
	case holder == nil, e.Replace && holder.mutable(a.clockMS):
	case e.Replace:
		j.refuse(dueWorkflow(e.MessageID), located{holder.Position, holder.Handle})
	default:
		j.result = duplicateOf(located{holder.Position, holder.Handle})
	}
	return nil
}

// unfinishedJob returns the event with a name if it is unfinished or dead in one of the groups, and
// otherwise nil.
func (a *publisher) unfinishedJob(groups []Group, name jobName) (*Event, error) {
	taken, ok := a.taken[name]
	if !ok {
		return a.p.unfinishedWithName(a.v, groups, name)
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
