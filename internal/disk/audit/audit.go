// Package audit writes the audit log, with one JSON object per line. The log records logins,
// changes to the cluster, and calls that were denied. The package does not interpret calls and
// makes no authorization decisions.
package audit

import (
	"encoding/json"
	"io"
	"strings"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/printable"
)

// These are the values of Entry.Outcome.
const (
	Done    = "done"
	Refused = "refused" // the caller was denied access
	Failed  = "failed"  // the call failed for another reason
)

// Entry is the audit record of one call. It never contains stored values, passwords or tokens.
type Entry struct {
	User    string `json:"user,omitempty"`    // empty if the caller is unknown
	Proof   string `json:"proof,omitempty"`   // the caller's credential, such as a certificate, login or token
	Address string `json:"address,omitempty"` // the caller's address, without the port
	Method  string `json:"method,omitempty"`
	Needs   string `json:"needs,omitempty"` // the permission that the caller lacks
	Request string `json:"-"`               // the request, encoded as JSON
	Outcome string `json:"outcome,omitempty"`
}

// size returns the total length of those fields of e that a client controls.
func (e *Entry) size() int { return len(e.User) + len(e.Method) + len(e.Needs) + len(e.Request) }

// line is the JSON encoding of one line of the audit log.
type line struct {
	Time string `json:"time"`
	Entry
	Request json.RawMessage `json:"request,omitempty"`
	Times   int             `json:"times,omitempty"` // number of identical calls; omitted for a single call
	Lost    uint64          `json:"lost,omitempty"`  // number of earlier lines that could not be written
}

const (
	// maxFailureKinds is how many distinct failures are tracked at a time, each with its own log
	// line. Further failures are only counted, so that a client cannot flood the log.
	maxFailureKinds = 1000
	// maxFieldBytes limits the length of the fields User, Method and Needs, which a client
	// controls.
	maxFieldBytes = 4 << 10
	// maxFailureBytes limits the memory that a Log uses to detect repeated failures. It is the
	// maximum total size of the entries that the Log remembers.
	maxFailureBytes = 8 << 20
)

// Log is an audit log. It is safe for concurrent use.
type Log struct {
	out io.Writer // receives one complete line per write, and must not block
	now func() time.Time

	mu     sync.Mutex
	failed map[Entry]int // how often each failure has recurred since the last FlushRepeats
	bytes  int           // total size of the keys in the map `failed`
}

// New returns an audit log that writes its lines to out.
func New(out io.Writer, now func() time.Time) *Log {
	return &Log{out: out, now: now, failed: make(map[Entry]int)}
}

// Add records a call. If the same failure was logged recently, Add only counts the repetition. The
// next FlushRepeats writes the count.
func (l *Log) Add(e Entry) {
	for _, text := range [...]*string{&e.User, &e.Method, &e.Needs} {
		// Copy the truncated text, because a substring would keep the whole text in memory.
		*text = strings.Clone((*text)[:min(len(*text), maxFieldBytes)])
	}
	if e.Outcome == Done || l.isFirstFailure(e) {
		l.write(line{Entry: e})
	}
}

// isFirstFailure reports whether the failure e needs its own line in the audit log. If not,
// isFirstFailure counts e as a repetition.
func (l *Log) isFirstFailure(e Entry) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	_, seen := l.failed[e]
	if !seen && len(l.failed) < maxFailureKinds && l.bytes+e.size() <= maxFailureBytes {
		l.failed[e] = 0
		l.bytes += e.size()
		return true
	}
	// If this failure is new, there is no room to track it separately. Keep only its outcome, so
	// that all such failures with the same outcome share one counter.
	if !seen {
		e = Entry{Outcome: e.Outcome}
	}
	l.failed[e]++
	return false
}

// FlushRepeats logs the failures that have recurred since the previous call. It writes one line per
// failure, with the number of repetitions. Call it once a minute.
func (l *Log) FlushRepeats() {
	l.mu.Lock()
	repeated := make(map[Entry]int)
	for e, times := range l.failed {
		if times == 0 {
			delete(l.failed, e)
			l.bytes -= e.size()
			continue
		}
		repeated[e], l.failed[e] = times, 0
	}
	l.mu.Unlock()
	for e, times := range repeated {
		l.write(line{Entry: e, Times: times})
	}
}

// Lost writes a line that reports how many earlier lines could not be written.
func (l *Log) Lost(lines uint64) { l.write(line{Lost: lines}) }

func (l *Log) write(x line) {
	x.Time = l.now().UTC().Format("2006-01-02T15:04:05.000Z")
	if x.Entry.Request != "" {
		x.Request = json.RawMessage(x.Entry.Request)
	}
	b, err := json.Marshal(x)
	if err != nil {
		return // unreachable: Request is valid JSON, and the other fields always encode
	}
	_, _ = l.out.Write(append(printable.JSON(b), '\n')) // if the write fails, l.out counts the lost line
}
