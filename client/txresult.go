package client

import almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"

// CommitResult describes a committed transaction.
type CommitResult struct {
	Revision uint64
	// Publishes has the outcome of each event that was passed to Tx.Publish, in order: PublishDone,
	// PublishDuplicate or PublishReplaced. It is 0 if the cluster cannot tell which one applies.
	// That happens until an upgrade is finalized, and if a lost response forced a retry.
	Publishes []PublishOutcome
}

// OnCommit arranges for f to be called if this run of the transaction commits, before
// [Client.Update] returns. Use it to find out whether a published event was a duplicate.
func (tx *Tx) OnCommit(f func(CommitResult)) { tx.onCommit = append(tx.onCommit, f) }

// committed calls the functions of OnCommit, and returns the commit revision.
func (t *transaction) committed(r *almanacv1.CommitResponse) uint64 {
	t.ended = true
	for _, f := range t.onCommit {
		events := 0
		for i := range t.eventOps {
			events += len(t.eventOps[i].item.GetPublish().GetEvents())
		}
		result := CommitResult{Revision: r.GetRevision(), Publishes: make([]PublishOutcome, events)}
		if outcomes := r.GetPublishOutcomes(); len(outcomes) == events { // an earlier release reports none
			for i, o := range outcomes {
				result.Publishes[i] = PublishOutcome(o)
			}
		}
		f(result)
	}
	return r.GetRevision()
}
