// Package audit writes down who was refused, who logged in, and who changed the cluster: a JSON
// object a line. It does not know what calls do, or what their callers may do.
package audit

import (
	"encoding/json"
	"io"
	"strings"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/printable"
)

// The outcomes of calls.
const (
	Done    = "done"
	Refused = "refused" // the caller may not make the call
	Failed  = "failed"  // the caller got another error
)

// Entry is what the audit says of a call. It has no values, passwords or tokens.
type Entry struct {
	User    string `json:"user,omitempty"`    // empty: nobody knows
	Proof   string `json:"proof,omitempty"`   // how he proved that: a certificate, a login, a token
	Address string `json:"address,omitempty"` // without the port
	Method  string `json:"method,omitempty"`
	Needs   string `json:"needs,omitempty"` // the grant that the caller lacks
	Request string `json:"-"`               // JSON
	Outcome string `json:"outcome,omitempty"`
}

// size returns how many bytes of the entry its caller has chosen.
func (e *Entry) size() int { return len(e.User) + len(e.Method) + len(e.Needs) + len(e.Request) }

// line is an entry as the file has it.
type line struct {
	Time string `json:"time"`
	Entry
	Request json.RawMessage `json:"request,omitempty"`
	Times   int             `json:"times,omitempty"` // how many equal calls there were; 0: one
	Lost    uint64          `json:"lost,omitempty"`  // how many lines before this one could not be written
}

const (
	// maxFailureKinds is how many different failures a minute have lines of their own.
	maxFailureKinds = 1000
	// maxFieldBytes limits each text in an entry that a caller chooses.
	maxFieldBytes = 4 << 10
	// maxFailureBytes limits the memory of the failures that are kept to count their repetitions.
	maxFailureBytes = 8 << 20
)

// Log is an audit. It is safe for concurrent use.
type Log struct {
	out io.Writer // takes a whole line at a time, and never blocks
	now func() time.Time

	mu     sync.Mutex
	failed map[Entry]int // how often each failure has come again since Repeat
	bytes  int           // the size of the keys of failed
}

// New returns an audit that writes its lines to out.
func New(out io.Writer, now func() time.Time) *Log {
	return &Log{out: out, now: now, failed: make(map[Entry]int)}
}

// Add adds a call. One that failed like another before gets no line before Repeat.
func (l *Log) Add(e Entry) {
	for _, text := range [...]*string{&e.User, &e.Method, &e.Needs} {
		*text = strings.Clone((*text)[:min(len(*text), maxFieldBytes)]) // a slice would keep the whole text in memory
	}
	if e.Outcome == Done || l.isFirstFailure(e) {
		l.write(line{Entry: e})
	}
}

// isFirstFailure says whether a failure is the first of its kind. Else it is counted.
func (l *Log) isFirstFailure(e Entry) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	_, seen := l.failed[e]
	if !seen && len(l.failed) < maxFailureKinds && l.bytes+e.size() <= maxFailureBytes {
		l.failed[e] = 0
		l.bytes += e.size()
		return true
	}
	if !seen { // what is not in a line of its own is at least counted
		e = Entry{Outcome: e.Outcome}
	}
	l.failed[e]++
	return false
}

// Repeat writes which failures have come again since the last call, and how often. Call it once a
// minute.
func (l *Log) Repeat() {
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

// Lost says how many lines could not be written.
func (l *Log) Lost(lines uint64) { l.write(line{Lost: lines}) }

func (l *Log) write(x line) {
	x.Time = l.now().UTC().Format("2006-01-02T15:04:05.000Z")
	if x.Entry.Request != "" {
		x.Request = json.RawMessage(x.Entry.Request)
	}
	b, err := json.Marshal(x)
	if err != nil {
		return // Request is JSON, and all else encodes
	}
	_, _ = l.out.Write(append(printable.JSON(b), '\n')) // it counts what it cannot write
}
