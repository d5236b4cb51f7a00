package workflow

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/internal/core/history"
)

// maxCancelDelay limits the time between two checks of children that were asked to cancel.
const maxCancelDelay = 5 * time.Second

// maxResultAge is how long a result may stay uncopied while other children run. Copying each one at
// once would fill the history.
const maxResultAge = 24 * time.Hour

// ChildState is the state of a published child. An unfinished child has no status.
type ChildState struct {
	history.Result
	EndMS int64 // 0 if unknown
}

// Children are the child jobs of a call, as the function lists them in this attempt.
type Children interface {
	// Hashes identifies each child.
	Hashes() []string
	// Prepare assigns the children's IDs, and returns the transaction that publishes them.
	Prepare() (*history.Published, CommitFunc)
	// Check returns the state of each published child.
	Check(ctx context.Context, p *history.Published) ([]ChildState, error)
	// Cancel cancels the published children with these indexes.
	Cancel(ctx context.Context, p *history.Published, indexes []int) error
	// Awaited names the published children with these indexes for a suspension.
	Awaited(p *history.Published, indexes []int) *almanacv1.AwaitedChildren
}

// runChildren publishes the children of a call, and suspends the job until all have ended.
func (a *Attempt) runChildren(c *Call) error {
	if a.replay.published[c.id()] == nil {
		if a.cancelPending() {
			return a.storeCancel()
		}
		if err := a.publish(c); err != nil {
			return err
		}
	}
	if _, err := a.pair(c); err != nil {
		return err
	}
	children, err := a.checkChildren(c)
	if err != nil {
		return err
	}
	unfinished := unfinishedAmong(children)
	allEnded := len(unfinished) == 0
	switch {
	case allEnded && a.cancelPending():
		return a.storeCancel()
	case allEnded:
		return a.collect(c, children)
	case !a.cancelPending() && slices.ContainsFunc(children, a.mayExpire):
		if err := a.collect(c, children); err != nil {
			return err
		}
	}
	awaited := c.Children.Awaited(a.replay.published[c.id()], steps.AwaitedChildren(unfinished))
	return a.suspend(a.nextCheck(c).UnixMilli(), awaited)
}

func (a *Attempt) mayExpire(child ChildState) bool {
	return child.EndMS != 0 && a.record.now().Sub(time.UnixMilli(child.EndMS)) > maxResultAge
}

func (a *Attempt) publish(c *Call) error {
	published, transact := c.Children.Prepare()
	published.Call = c.id()
	failure, err := a.commit(c, transact, func([]byte) *history.Entry { return &history.Entry{Published: published} })
	if failure != nil {
		return &Retry{error: failure, Step: c.Name}
	}
	return err
}

// checkChildren is like uncollected, but first passes a pending cancel on.
func (a *Attempt) checkChildren(c *Call) ([]ChildState, error) {
	children, err := a.uncollected(c)
	unfinished := unfinishedAmong(children)
	if err != nil || len(unfinished) == 0 || !a.cancelPending() {
		return children, err
	}
	if err := c.Children.Cancel(a.ctx, a.replay.published[c.id()], unfinished); err != nil {
		return nil, err
	}
	return a.uncollected(c)
}

// uncollected returns the states of the children whose results the history lacks.
func (a *Attempt) uncollected(c *Call) ([]ChildState, error) {
	children, err := c.Children.Check(a.ctx, a.replay.published[c.id()])
	return slices.DeleteFunc(children, func(child ChildState) bool {
		_, stored := a.replay.collected[childRef{c.id(), child.Index}]
		return stored
	}), err
}

func unfinishedAmong(children []ChildState) (indexes []int) {
	for _, child := range children {
		if child.Status == "" {
			indexes = append(indexes, child.Index)
		}
	}
	return indexes
}

func (a *Attempt) nextCheck(c *Call) time.Time {
	now := a.record.now()
	delay := steps.ChildrenDelay(now.Sub(time.UnixMilli(c.began.At)))
	if a.cancelPending() {
		delay = min(delay, maxCancelDelay)
	}
	return now.Add(delay)
}

// collect copies the available results, because the children's records will expire. It ends the
// call if no child is unfinished.
func (a *Attempt) collect(c *Call, children []ChildState) error {
	var results []history.Result
	endMS := c.began.At
	for _, child := range children {
		if child.Status != "" {
			results = append(results, child.Result)
			endMS = max(endMS, child.EndMS)
		}
	}
	if i := slices.IndexFunc(results, isLost); i >= 0 {
		return errLostResult(a.replay.published[c.id()], results[i].Index)
	}
	allEnded := len(results) == len(children)
	for {
		batch := batchOf(results, a.batchBytes())
		results = results[len(batch):]
		e := &history.Entry{Collected: &history.Collected{Call: c.id(), Results: batch}}
		if allEnded && len(results) == 0 {
			e.Outcomes = []history.Outcome{{Call: c.id(), End: endMS}}
		}
		if err := a.store(e); err != nil || len(results) == 0 {
			return err
		}
	}
}

func isLost(r history.Result) bool {
	return r.Status == history.StatusFinished || r.Status == history.StatusUnknown
}

// errLostResult makes the job dead. If the function saw a failure, it could compensate for a child
// that has succeeded.
func errLostResult(p *history.Published, index int) error {
	return steps.Unstorable(&Stuck{
		fmt.Errorf("the result of child %d of %q is missing, so the workflow cannot tell whether that child "+
			"has succeeded", index, p.Call),
		fmt.Sprintf("; raise the retention of the queue %q; to run all these children again, rewind: %s",
			p.Queue, rewindCommand(p.Call)),
	})
}

// pair returns the index of each of a call's children among the published ones.
func (a *Attempt) pair(c *Call) ([]int, error) {
	published := cmp.Or(a.replay.published[c.id()], new(history.Published))
	indexes, same := steps.PairChildren(published.Hashes, c.Children.Hashes())
	if !same {
		return nil, mismatch(fmt.Sprintf("the call %q has other children", c.id()), "build the list in a step")
	}
	return indexes, nil
}

// resultsOf returns the stored results in the order of this attempt's children.
func (a *Attempt) resultsOf(c *Call) ([]history.Result, error) {
	indexes, err := a.pair(c)
	if err != nil {
		return nil, err
	}
	results := make([]history.Result, len(indexes))
	for i, index := range indexes {
		result, stored := a.replay.collected[childRef{c.id(), index}]
		if !stored {
			return nil, fmt.Errorf("the history lacks the result of child %d of %q", index, c.Name)
		}
		results[i] = result
	}
	return results, nil
}
