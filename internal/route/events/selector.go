package events

import (
	"slices"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// JobState is the state of an event in a group.
type JobState uint8

// These are the states of a job. They have the numbers of almanacv1.JobState, which explains them.
const (
	JobRunning JobState = iota + 1
	JobRetrying
	JobDead
	JobPending
	JobReady
	JobBackoff
	JobSnoozed
	JobSucceeded
	JobExpired
)

// InRecords reports whether only the records of jobs show this state. It must be selected alone.
func (s JobState) InRecords() bool { return s == JobSucceeded || s == JobExpired }

// unfinishedStates are the states from which a job may still run by itself. They are disjoint.
var unfinishedStates = []JobState{JobPending, JobReady, JobRunning, JobBackoff, JobSnoozed}

func (s JobState) String() string {
	return [...]string{
		"", "running", "retrying", "dead", "pending", "ready", "backoff", "snoozed", "succeeded", "expired",
	}[s]
}

// Selector selects jobs of a group. A job must match every field that is set. A selector never
// leaves the gateway, so no node of another release can ignore a part of it.
type Selector struct {
	States        []JobState // JobRetrying, JobSucceeded and JobExpired must each be alone
	Partition     *base.Partition
	Number        *uint64         // of a dead letter; requires Partition, and JobDead as the only state
	BlocksKey     bool            // requires JobDead as the only state
	Event         timeline.Filter // its States are ignored
	Error         *string         // the whole text of the last error
	ErrorContains string
	ErrorPattern  *string // see errorPattern
	// The last failure must lie in [FailedAfterMS, FailedBeforeMS). 0 means no bound.
	FailedAfterMS, FailedBeforeMS int64
}

func (s *Selector) has(state JobState) bool {
	return len(s.States) == 0 || slices.Contains(s.States, state)
}

func (s *Selector) only(state JobState) bool { return len(s.States) == 1 && s.States[0] == state }

// matches checks everything except the partition, which instead limits what is read.
func (s *Selector) matches(j *Job) bool {
	if s.Number != nil && j.Number != *s.Number {
		return false
	}
	if s.BlocksKey && !j.BlocksKey {
		return false
	}
	filter := s.Event
	filter.States = timeline.Cancelled // a cancelled event can still be running or dead
	return s.has(j.State) && filter.SelectsDue(&j.Event) && s.matchesFailureTime(j.FailedMS) && s.matchesError(j.Error)
}

// rulesOut reports whether the selected ordering key belongs to another partition (E4).
func (s *Selector) rulesOut(p base.Partition, partitions uint32) bool {
	return len(s.Event.OrderingKey) > 0 && hashed(s.Event.OrderingKey, partitions) != p
}

func (s *Selector) boundsFailureTime() bool { return s.FailedAfterMS != 0 || s.FailedBeforeMS != 0 }

func (s *Selector) filtersFailures() bool {
	return s.Error != nil || s.ErrorContains != "" || s.ErrorPattern != nil || s.boundsFailureTime()
}

func (s *Selector) matchesFailureTime(ms int64) bool {
	if ms == 0 {
		return !s.boundsFailureTime()
	}
	return ms >= s.FailedAfterMS && (s.FailedBeforeMS == 0 || ms < s.FailedBeforeMS)
}

func (s *Selector) matchesError(text string) bool {
	if s.Error != nil && text != *s.Error {
		return false
	}
	return strings.Contains(text, s.ErrorContains) && (s.ErrorPattern == nil || errorPattern(text) == *s.ErrorPattern)
}

// errorPattern replaces the numbers and IDs in an error's text with "#". These are the words that
// contain a digit, and email addresses. It keeps only the first line, so a stack trace is left out.
func errorPattern(text string) string { return string(appendErrorPattern(make([]byte, 0, 128), text)) }

func appendErrorPattern(pattern []byte, text string) []byte {
	text, _, _ = strings.Cut(strings.TrimLeft(text, "\r\n"), "\n")
	text = strings.TrimRight(text, "\r")
	for text != "" {
		end, onlyLetters := 0, true
		for end < len(text) && isWordByte(text[end]) {
			onlyLetters = onlyLetters && isLetter(text[end])
			end++
		}
		if onlyLetters {
			pattern = append(pattern, text[:end]...)
		} else {
			pattern = appendMasked(pattern, text[:end])
		}
		if end < len(text) {
			pattern = append(pattern, text[end])
			end++
		}
		text = text[end:]
	}
	return pattern
}

func isDigit(r rune) bool { return '0' <= r && r <= '9' }

func isLetter(c byte) bool { return ('a' <= c && c <= 'z') || ('A' <= c && c <= 'Z') }

func isWordByte(c byte) bool {
	switch c {
	case '-', '_', '+', '.', '@':
		return true
	}
	return isLetter(c) || isDigit(rune(c))
}

// appendMasked masks the parts of a word between its dots separately, so that "psycopg2.DataError"
// keeps its class. Adjacent masks merge, so that "1.5s" and "2s" are equal.
func appendMasked(pattern []byte, word string) []byte {
	if strings.IndexByte(word, '@') > 0 {
		return append(pattern, '#')
	}
	separator, afterMask := "", false
	for part := range strings.SplitSeq(word, ".") {
		masked := strings.ContainsFunc(part, isDigit)
		if masked {
			part = "#"
		}
		if !masked || !afterMask {
			pattern = append(append(pattern, separator...), part...)
		}
		separator, afterMask = ".", masked
	}
	return pattern
}
