package txn

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// maxCounted caps the number of overdue events that Undecided counts in one range.
const maxCounted = 1000

// Undecided describes events in one range that are overdue because their guard conditions have not
// been evaluated yet.
type Undecided struct {
	Range  base.RangeID
	Topic  base.TopicID
	Count  int           // number of overdue events, capped at maxCounted
	Waited time.Duration // how long the oldest of these events has been due
	Cause  error         // the most recent failure; nil if the node is merely slow
}

// Describe returns a sentence for the cluster status. The sentence says that events are overdue
// because their guard conditions have not been evaluated. The argument `topic` is the name of their
// topic.
func (u *Undecided) Describe(topic string) string {
	subject := fmt.Sprintf("the guards of %d events are", u.Count)
	switch u.Count {
	case 1:
		subject = "the guard of 1 event is"
	case maxCounted:
		subject = fmt.Sprintf("the guards of at least %d events are", u.Count)
	}
	text := fmt.Sprintf("%s overdue in topic %s (range %d), undecided for up to %v, and no group receives such events",
		subject, topic, u.Range, u.Waited.Round(time.Second))
	// Omit the text of the error. It may contain a key, and a user who reads the cluster status may
	// not have permission to see that key.
	switch f := fault.As(u.Cause); {
	case f == nil:
		return text + ": the node decides guards more slowly than they fall due"
	case f == errAwaitsKeyspace:
		return text +
			": the topic was restored without the keyspace that these guards read; restore or create that keyspace"
	case f.Kind == fault.Locked:
		return text + ": an unfinished transaction has locked the events or their keys"
	case f.Range != 0 && unresponsive(f.Kind):
		return text + fmt.Sprintf(": range %d does not respond; `almanac cluster ranges` lists its nodes", f.Range)
	default:
		return text + fmt.Sprintf(": the last attempt failed with the reason %v", f.Kind)
	}
}

// Undecided returns the ranges in which due events are still waiting for their guard conditions to
// be evaluated. It checks only the ranges that this node leads. It ignores events that have been
// due for less than `atLeast`.
func (t *Transactions) Undecided(atLeast time.Duration) (list []Undecided) {
	t.mu.Lock()
	causes := maps.Clone(t.stalled)
	for r := range t.deciding {
		causes[r] = t.stalled[r]
	}
	t.mu.Unlock()
	nowMS := t.store.Timestamps().OracleTime()
	for _, r := range slices.Sorted(maps.Keys(causes)) {
		u := Undecided{Range: r, Cause: causes[r]}
		// It is safe to ignore a storage error here. The pass that evaluates the guards records the
		// same error, so u.Cause already reports it.
		_ = t.store.OpenEvents(r, func(e store.OpenEvent) bool {
			if waited := time.Duration(nowMS-e.Position.DueMS) * time.Millisecond; waited >= atLeast {
				u.Topic = e.Partition.Topic
				u.Count++
				u.Waited = max(u.Waited, waited)
			}
			return u.Count < maxCounted
		})
		if u.Count > 0 {
			list = append(list, u)
		}
	}
	return list
}
