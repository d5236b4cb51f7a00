package client

import "fmt"

// Uniqueness says when an earlier event with the same message ID and ordering key makes a new one a
// duplicate.
type Uniqueness uint8

const (
	// UniqueInWindow is the default: the topic's deduplication window decides.
	UniqueInWindow Uniqueness = iota
	// UniqueWhileUnfinished ignores that window. The ID stays taken until every group has finished
	// its event, or until that is cancelled, purged or past its expiry or retention. The new event
	// cancels a dead task, and is refused if a dead workflow has the ID. It needs an ID, and must
	// not set Replace.
	//
	// The client's own retries never publish a second event, even if the first has been finished
	// meanwhile. A new call after an error with ReasonUnknownOutcome can do so.
	UniqueWhileUnfinished
)

// check returns an error unless an event with this ID and this value of Replace may use u.
func (u Uniqueness) check(id string, replace bool) *Error {
	switch {
	case u == UniqueInWindow:
		return nil
	case u != UniqueWhileUnfinished:
		return &Error{
			Reason:  ReasonInvalid,
			Message: fmt.Sprintf("the option Unique has the unknown value %d", u),
			Remedy:  "use client.UniqueWhileUnfinished, or leave Unique unset",
		}
	case id == "":
		return &Error{
			Reason:  ReasonInvalid,
			Message: "the option Unique needs an ID",
			Remedy:  `set an ID that names the work, such as "sync-user-17"`,
		}
	case replace:
		return &Error{
			Reason:  ReasonInvalid,
			Message: "the options Unique and Replace must not both be set",
			Remedy:  "use Unique to keep the earlier event, or Replace to keep the new one",
		}
	}
	return nil
}
