//go:build e2e

package clients

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/clients/program"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

// maxEffectDelay lets parallel steps finish in any order, and lets kills find running steps.
const maxEffectDelay = 20 * time.Millisecond

// hangingStep is the name of a step whose first run gets no response.
const hangingStep = "hang"

// effect is one run of the function of a step or a transaction.
type effect struct {
	at     time.Time
	worker int
	id     string // the job's ID
	job    string // the job's path
	step   string
	input  program.Seen
	key    string // a step's idempotency key
}

// effectLog is the external service that the steps of all programs call. It outlives the workers.
type effectLog struct {
	server *httptest.Server

	mu      sync.Mutex
	effects []effect
	mended  map[string]bool // the paths of the jobs whose steps no longer fail
	observe func(effect)    // it runs before the step gets its response
}

func newEffectLog(t *testing.T) *effectLog {
	l := &effectLog{mended: map[string]bool{}, observe: func(effect) {}}
	l.server = httptest.NewServer(l)
	t.Cleanup(l.server.Close)
	return l
}

func (l *effectLog) urlFor(worker int) string { return l.server.URL + "/" + strconv.Itoa(worker) }

// ServeHTTP records an effect, and responds with the number of its step's runs.
func (l *effectLog) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	worker, _ := strconv.Atoi(strings.TrimPrefix(r.URL.Path, "/"))
	e := effect{
		at: time.Now(), worker: worker, id: r.FormValue("id"), job: r.FormValue("job"), step: r.FormValue("step"),
		input: program.Seen(r.FormValue("input")), key: r.FormValue("key"),
	}
	l.mu.Lock()
	l.effects = append(l.effects, e)
	mended, observe := l.mended[e.job], l.observe
	l.mu.Unlock()
	observe(e)
	runs := l.where(func(other effect) bool { return other.job == e.job && other.step == e.step })
	if e.step == hangingStep && len(runs) == 1 {
		<-r.Context().Done()
	}
	proctest.Pause(r.Context(), rand.N(maxEffectDelay))
	if mended {
		fmt.Fprint(w, program.Always+len(runs))
		return
	}
	fmt.Fprint(w, len(runs))
}

// mend makes all later runs of a job's steps succeed. It does not apply to the job's children.
func (l *effectLog) mend(path string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mended[path] = true
}

// onEffect sets a function for which each later step waits. It runs on the server's goroutines.
func (l *effectLog) onEffect(observe func(effect)) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.observe = observe
}

// where returns the matching effects, the oldest first.
func (l *effectLog) where(matches func(effect) bool) (found []effect) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, e := range l.effects {
		if matches(e) {
			found = append(found, e)
		}
	}
	return found
}

// of returns the effects of one run of a job.
func (l *effectLog) of(path string) []effect {
	return l.where(func(e effect) bool { return e.job == path })
}

// below returns the effects of a job, of its later runs and of its descendants.
func (l *effectLog) below(path string) []effect {
	return l.where(func(e effect) bool { return e.job == path || strings.HasPrefix(e.job, path+"/") })
}
