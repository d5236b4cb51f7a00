// Package audit writes the audit log, which records denied calls, logins and changes to the cluster
// as one JSON object per line. The package does not interpret calls and makes no authorization
// decisions.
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
	Needs   string `json:"needs,omitempty"` // the grant that the caller lacks
	Request string `json:"-"`               // the request, encoded as JSON
	Outcome string `json:"outcome,omitempty"`
}

// size returns the total length of the fields that the caller of the audited call controls.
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
	// maxFailureKinds limits the distinct failures per minute that get their own lines.
	maxFailureKinds = 1000
	// maxFieldBytes limits the length of the fields User, Method and Needs, which a client
	// controls.
	maxFieldBytes = 4 << 10
	// maxFailureBytes limits the memory of the failures that are kept to count their repetitions.
	maxFailureBytes = 8 << 20
)

// Log is an audit log. It is safe for concurrent use.
type Log struct {
	out io.Writer // receives one complete line per write, and must not block
	now func() time.Time

	mu     sync.Mutex
	failed map[Entry]int // repetitions of each failure since the last call of Repeat
	bytes  int           // total size of the keys of failed
}

// New returns an audit log that writes its lines to out.
func New(out io.Writer, now func() time.Time) *Log {
	return &Log{out: out, now: now, failed: make(map[Entry]int)}
}

// Add records a call. A failure that is identical to a recent one is only counted, and the next
// call of Repeat writes the count.
func (l *Log) Add(e Entry) {
	for _, text := range [...]*string{&e.User, &e.Method, &e.Needs} {
		*text = strings.Clone((*text)[:min(len(*text), maxFieldBytes)]) // a slice would keep the whole text in memory
	}
	if e.Outcome == Done || l.isFirstFailure(e) {
		l.write(line{Entry: e})
	}
}

// isFirstFailure reports whether e is a new failure that gets its own line. If not, it counts e.
func (l *Log) isFirstFailure(e Entry) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	_, seen := l.failed[e]
	if !seen && len(l.failed) < maxFailureKinds && l.bytes+e.size() <= maxFailureBytes {
		l.failed[e] = 0
		l.bytes += e.size()
		return true
	}
	if !seen { // a limit is reached, so count the failure by its outcome alone
		e = Entry{Outcome: e.Outcome}
	}
	l.failed[e]++
	return false
}

// FlushRepeats writes one line for each failure that has recurred since the previous call, with the
// number of repetitions. Call it once a minute.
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
	_, _ = l.out.Write(append(printable.JSON(b), '\n')) // out counts the lines that it cannot write
}
