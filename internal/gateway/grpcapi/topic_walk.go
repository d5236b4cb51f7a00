package grpcapi

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/auth"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

const (
	// walkBudget is for how long a walk begins to read further topics.
	walkBudget = time.Second
	// topicReadTimeout keeps a topic without a quorum from hiding the results of the others.
	topicReadTimeout = 3 * time.Second
	// maxTopicReads is the number of topics that a walk reads at once.
	maxTopicReads = 16
)

// topicWalker serves the calls that read something from every topic, a page at a time.
type topicWalker struct {
	list       func(ctx context.Context, withGroup string) ([]catalogue.Topic, error)
	authorizer *auth.Authorizer
}

// readable returns the sorted names, starting at `from`, of the topics whose jobs the caller may
// read. Unless withGroup is empty, they must have that group.
func (w *topicWalker) readable(ctx context.Context, withGroup, from string) ([]string, error) {
	topics, err := w.list(ctx, withGroup)
	if err != nil {
		return nil, err
	}
	var names []string
	for i := range topics {
		if topics[i].Name >= from {
			names = append(names, topics[i].Name)
		}
	}
	slices.Sort(names)
	need := func(name *string) rbac.Grant { return rbac.OnTopic(rbac.Inspect, *name) }
	return filterAuthorized(ctx, w.authorizer, names, need), nil
}

// topicRead is the result of a walk for one topic.
type topicRead[T any] struct {
	topic       string
	value       T    // zero if the topic is unavailable, or has been deleted meanwhile
	unavailable bool // the read has failed
}

// walkTopics reads topics concurrently and in order, until its time is up or a read reports that
// the page is full. It returns the results for a prefix of the topics, and the name that follows
// them, if any.
func walkTopics[T any](
	ctx context.Context, topics []string, read func(ctx context.Context, topic string) (_ T, full bool, _ error),
) (reads []topicRead[T], next string) {
	reads = make([]topicRead[T], len(topics))
	var pageFull atomic.Bool
	readOne := func(r *topicRead[T]) {
		ctx, cancel := context.WithTimeout(ctx, topicReadTimeout)
		defer cancel()
		value, full, err := read(ctx, r.topic)
		if err != nil {
			r.unavailable = fault.KindOf(err) != fault.NotFound
			return
		}
		r.value = value
		if full {
			pageFull.Store(true)
		}
	}

	var running sync.WaitGroup
	defer running.Wait()
	slots := make(chan struct{}, maxTopicReads)
	began := time.Now()
	for i, topic := range topics {
		slots <- struct{}{}
		if i > 0 && (pageFull.Load() || time.Since(began) > walkBudget || ctx.Err() != nil) {
			return reads[:i], topic
		}
		r := &reads[i]
		r.topic = topic
		running.Go(func() {
			readOne(r)
			<-slots
		})
	}
	return reads, ""
}
