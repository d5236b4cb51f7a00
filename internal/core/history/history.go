// Package history defines the entries of a workflow's history, as specified in
// clients/workflow-history.md. It does not know how they are stored or replayed. All times
// are the cluster's, in milliseconds since 1970.
package history

import (
	"encoding/json"
	"strconv"
	"strings"
)

const (
	// Version is the version of an ordinary entry.
	Version = 1
	// RestartVersion is the version of an entry with a [Restart]. A worker that does not know
	// restarts must refuse that entry, because it would start again from the job's first arguments.
	RestartVersion = 2
	// ConvertedVersion means the same as [Version], but workers up to 0.5.0 refuse it. An entry has
	// it once the function has seen a value that those would decode differently.
	ConvertedVersion = 3
)

const (
	// TaskPrefix precedes the name of a workflow in its job's header "task".
	TaskPrefix = "almanac.workflow/"
	// HeaderParent names the parent of a child job.
	HeaderParent = "almanac-parent"
	// HeaderSeed determines the idempotency keys of a child job.
	HeaderSeed = "almanac-seed"
	// HeaderOrigin names the step that has enqueued a job which must not have a seed.
	HeaderOrigin = "almanac-origin"
)

// EntryName returns the name of the n-th entry in a job's record, counted from 0.
func EntryName(n int) string { return "#" + strconv.Itoa(n) }

// Kind is the first word of a call.
type Kind string

// These are the kinds of calls.
const (
	KindStep        Kind = "step"
	KindTransaction Kind = "transaction"
	KindSleep       Kind = "sleep"
	KindReceive     Kind = "receive"
	KindChildren    Kind = "children"
	KindChanged     Kind = "changed"
)

// Call returns the text that identifies a call of this kind.
func (k Kind) Call(name string) string { return string(k) + " " + name }

// SplitCall reverses Kind.Call. For KindReceive and KindChanged, the name ends with a counter.
func SplitCall(call string) (_ Kind, name string) {
	kind, name, _ := strings.Cut(call, " ")
	return Kind(kind), name
}

// Entry is one write to a history.
type Entry struct {
	Version int `json:"version"`
	// Strict accompanies Began, unless a worker of 0.5.0 or earlier has stored the entry. It tells
	// with which decoding the function has seen the values that precede these calls.
	Strict    bool              `json:"strict,omitempty"`
	Began     []Began           `json:"began,omitempty"`
	Outcomes  []Outcome         `json:"outcomes,omitempty"`
	Retrying  map[string]uint32 `json:"retrying,omitempty"` // the failures of open steps, by call
	Published *Published        `json:"published,omitempty"`
	Collected *Collected        `json:"collected,omitempty"`
	Forget    []string          `json:"forget,omitempty"` // the calls whose earlier failures a replay skips
	// NotBefore holds the times before which snoozed steps do not run again, by call. Later entries
	// override earlier ones.
	NotBefore map[string]int64 `json:"notBefore,omitempty"`
	Restart   *Restart         `json:"restart,omitempty"`
	Rewound   *Rewound         `json:"rewound,omitempty"`
}

// Restart begins the history of each run but the first.
type Restart struct {
	Run  uint32          `json:"run"`  // 1 after the first restart
	Args json.RawMessage `json:"args"` // the payload that an enqueue of the same arguments has
}

// Rewound notes a rewind for the readers of a history. Workers ignore it.
type Rewound struct {
	From      string   `json:"from"`
	Discarded []string `json:"discarded,omitempty"`
}

// Began records that the function has made a call.
type Began struct {
	Call  string   `json:"call"`
	At    int64    `json:"at"`
	Until int64    `json:"until,omitempty"` // the end of a sleep or a timeout
	Names []string `json:"names,omitempty"` // the signals that a receive accepts
}

// Outcome ends one call, or all open calls if it is a cancel.
type Outcome struct {
	Call     string          `json:"call,omitempty"`
	Cancel   bool            `json:"cancel,omitempty"`
	Value    json.RawMessage `json:"value,omitempty"`
	Error    *Failure        `json:"error,omitempty"`
	Attempts uint32          `json:"attempts,omitempty"` // 0 stands for 1
	Signal   *uint32         `json:"signal,omitempty"`   // an index among the record's signals
	Name     string          `json:"name,omitempty"`     // the name of that signal
	Start    int64           `json:"start,omitempty"`
	End      int64           `json:"end"`
}

// Failure is the error of a step's last attempt.
type Failure struct {
	Type    string `json:"type"`
	Message string `json:"message"`
}

// Published describes the children of a call.
type Published struct {
	Call     string   `json:"call"`
	Queue    string   `json:"queue"`
	IDPrefix string   `json:"idPrefix"`
	Hashes   []string `json:"hashes,omitempty"` // one for each child
	Keys     [][]byte `json:"keys,omitempty"`   // empty if no child has an ordering key
}

// ID returns the message ID of the i-th child.
func (p *Published) ID(i int) string { return p.IDPrefix + "-" + strconv.Itoa(i) }

// Key returns the ordering key of the i-th child.
func (p *Published) Key(i int) []byte {
	if i >= len(p.Keys) {
		return nil
	}
	return p.Keys[i]
}

// Collected holds the results of some of a call's children.
type Collected struct {
	Call    string   `json:"call"`
	Results []Result `json:"results,omitempty"`
}

// Result says how a child has ended.
type Result struct {
	Index  int             `json:"index,omitempty"` // among the published children
	Status Status          `json:"status"`
	Value  json.RawMessage `json:"value,omitempty"`
	Error  string          `json:"error,omitempty"`
	// Expired means that the child was cancelled because it could not start in time.
	Expired bool `json:"expired,omitempty"`
}

// Status is the final status of a child.
type Status string

// These are the statuses of children.
const (
	StatusSucceeded Status = "succeeded"
	StatusTooLarge  Status = "too_large" // it has succeeded, but its result does not fit into an entry
	StatusDead      Status = "dead"
	StatusCancelled Status = "cancelled"
	StatusFinished  Status = "finished"
	StatusUnknown   Status = "unknown"
)
