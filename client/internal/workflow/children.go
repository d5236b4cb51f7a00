package workflow

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/internal/core/history"
)

// maxCancelDelay limits the time between two checks of children that were asked to cancel.
const maxCancelDelay = 5 * time.Second

// Children are the child jobs of a call, as the function lists them in this attempt.
type Children interface {
	// Hashes identifies each child.
	Hashes() []string
	// Prepare assigns the children's IDs, and returns the transaction that publishes them.
	Prepare() (*history.Published, CommitFunc)
	// Check returns the result of each published child, and the time of the last end. An unfinished
	// child has no status.
	Check(ctx context.Context, p *history.Published) (results []history.Result, endMS int64, err error)
	// Cancel cancels the published children with these indexes.
	Cancel(ctx context.Context, p *history.Published, indexes []int) error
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
	results, endMS, err := a.checkChildren(c)
	switch {
	case err != nil:
		return err
	case len(unfinishedAmong(results)) > 0:
		return a.suspend(a.nextCheck(c).UnixMilli())
	case a.cancelPending():
		return a.storeCancel()
	}
	return a.collect(c, results, max(endMS, c.began.At))
}

func (a *Attempt) publish(c *Call) error {
	published, transact := c.Children.Prepare()
	published.Call = c.id()
	failure, err := a.commit(c, transact, func([]byte) *history.Entry { return &history.Entry{Published: published} })
	if failure != nil {
		return &Retry{failure, c.Name}
	}
	return err
}

// checkChildren is like Children.Check, but first passes a pending cancel on.
func (a *Attempt) checkChildren(c *Call) ([]history.Result, int64, error) {
	published := a.replay.published[c.id()]
	results, endMS, err := c.Children.Check(a.ctx, published)
	unfinished := unfinishedAmong(results)
	if err != nil || len(unfinished) == 0 || !a.cancelPending() {
		return results, endMS, err
	}
	if err := c.Children.Cancel(a.ctx, published, unfinished); err != nil {
		return nil, 0, err
	}
	return c.Children.Check(a.ctx, published)
}

func unfinishedAmong(results []history.Result) (indexes []int) {
	for i, r := range results {
		if r.Status == "" {
			indexes = append(indexes, i)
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

// collect copies the results that the history lacks, because the children's records will expire.
func (a *Attempt) collect(c *Call, results []history.Result, endMS int64) error {
	stored := len(a.replay.collected[c.id()])
	results = results[min(stored, len(results)):]
	for c.Outcome == nil {
		batch := batchOf(results, a.batchBytes())
		results = results[len(batch):]
		e := &history.Entry{Collected: &history.Collected{Call: c.id(), Results: batch}}
		if len(results) == 0 {
			e.Outcomes = []history.Outcome{{Call: c.id(), End: endMS}}
		}
		if err := a.store(e); err != nil {
			return err
		}
	}
	return nil
}

// pair returns the index of each of a call's children among the published ones.
func (a *Attempt) pair(c *Call) ([]int, error) {
	published := cmp.Or(a.replay.published[c.id()], new(history.Published))
	indexes, same := steps.PairChildren(published.Hashes, c.Children.Hashes())
	if !same {
		return nil, Mismatch("the call %q has other children", c.id())
	}
	return indexes, nil
}

// resultsOf returns the stored results in the order of this attempt's children.
func (a *Attempt) resultsOf(c *Call) ([]history.Result, error) {
	indexes, err := a.pair(c)
	if err != nil {
		return nil, err
	}
	stored := a.replay.collected[c.id()]
	if len(stored) != len(indexes) {
		return nil, fmt.Errorf("the history has %d results for %d children of %q", len(stored), len(indexes), c.Name)
	}
	results := make([]history.Result, len(indexes))
	for i, index := range indexes {
		results[i] = stored[index]
	}
	return results, nil
}
