package main

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// mirror is the target of an ordered push group. It records the payloads that it accepts.
type mirror struct {
	*shell
	mu      sync.Mutex
	refuses string
	applied []string
}

// newBlockedMirror returns a mirror whose key "17" is blocked by the dead letter "active". The
// event "banned" waits behind it.
func newBlockedMirror(t *testing.T) *mirror {
	m := &mirror{shell: newShell(t), refuses: "active"}
	target := httptest.NewServer(m)
	t.Cleanup(target.Close)
	m.line("topic create users --partitions 1")
	m.line("group create users --group mirror --ordered --max-attempts 1 --window 8 --push " + target.URL)
	m.line("event publish users active --key 17 --id active")
	m.line("event publish users banned --key 17")
	m.awaitOutput("group describe users --group mirror -o json", `"blocked_keys":1`)
	m.mu.Lock()
	defer m.mu.Unlock()
	m.refuses = ""
	return m
}

func (m *mirror) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var event struct {
		Payload string `json:"payload"`
	}
	if err := json.NewDecoder(r.Body).Decode(&event); err != nil {
		w.WriteHeader(http.StatusBadRequest)
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if event.Payload == m.refuses {
		w.WriteHeader(http.StatusInternalServerError)
		return
	}
	m.applied = append(m.applied, event.Payload)
}

func (m *mirror) line(text string) string {
	m.t.Helper()
	return m.ok(strings.Fields(text)...)
}

func (m *mirror) awaitOutput(line, part string) {
	m.t.Helper()
	poll.Until(m.t, 5*time.Second, line+" prints "+part, func(context.Context) string {
		if out := m.line(line); !strings.Contains(out, part) {
			return "it prints " + out
		}
		return ""
	})
}

// wantApplied waits for further payloads, and compares them.
func (m *mirror) wantApplied(want ...string) {
	m.t.Helper()
	var got []string
	poll.Until(m.t, 5*time.Second, fmt.Sprint("the mirror applies ", want), func(context.Context) int {
		m.mu.Lock()
		defer m.mu.Unlock()
		got = append(got, m.applied...)
		m.applied = nil
		return max(len(want)-len(got), 0)
	})
	if !slices.Equal(got, want) {
		m.t.Fatalf("the mirror has applied %q, want %q", got, want)
	}
}

// wantOnlyOtherKeys checks that an event of another key passes, and that no other event does.
func (m *mirror) wantOnlyOtherKeys() {
	m.t.Helper()
	m.line("event publish users other --key 18")
	m.wantApplied("other")
}

func TestDeadLetterBlocksItsKeyUntilAnOperatorActs(t *testing.T) {
	for line, want := range map[string][]string{
		"event retry users --group mirror --id active --key 17":  {"active", "banned"},
		"event replay users --group mirror --id-prefix active":   {"active", "banned"},
		"event cancel users --id active --key 17":                {"banned"},
		"event cancel users --group mirror --blocking":           {"banned"},
		"dlq purge users --group mirror --blocking":              {"banned"},
		"event publish users new --key 17 --id active --replace": {"banned", "new"},
		"group alter users --group mirror --shared":              {"banned"},
	} {
		t.Run(line, func(t *testing.T) {
			t.Parallel()
			m := newBlockedMirror(t)
			m.wantOnlyOtherKeys()
			m.line(line)
			m.wantApplied(want...)
			m.line("group alter users --group mirror --ordered")
			m.awaitOutput("group describe users --group mirror -o json", `"blocked_keys":0`)
		})
	}
}

func TestTransactionUnblocksTheKeyOfTheLetterThatItCancels(t *testing.T) {
	t.Parallel()
	m := newBlockedMirror(t)
	m.wantOnlyOtherKeys()
	if r := m.input("cancel users id active key 17 if unfinished\n", "txn"); r.code != 0 {
		t.Fatalf("the transaction has failed: %+v", r)
	}
	m.wantApplied("banned")
}

func TestResetKeepsABlockUnlessItRepeatsTheEvent(t *testing.T) {
	t.Parallel()
	m := newBlockedMirror(t)
	m.line("group reset users --group mirror --to latest --yes")
	m.wantOnlyOtherKeys()
	m.line("dlq redrive users --group mirror --blocking")
	m.wantApplied("active", "banned")

	m = newBlockedMirror(t)
	m.line("group reset users --group mirror --to earliest --yes")
	m.wantApplied("active", "banned")
}

func TestExpiredDeadLetterUnblocksItsKey(t *testing.T) {
	t.Parallel()
	m := newBlockedMirror(t)
	m.wantOnlyOtherKeys()
	m.line("group alter users --group mirror --dead-retention 1d")
	m.node().Advance(25 * time.Hour)
	m.wantApplied("banned")
}

// The backlog exceeds the ack window many times, and retention deletes all its events.
func TestStatusNamesARemedyForTheBacklogOfABlockedKey(t *testing.T) {
	t.Parallel()
	m := newBlockedMirror(t)
	want := []string{"active", "banned"}
	var backlog []client.NewEvent
	for i := range 100 {
		want = append(want, fmt.Sprint(i))
		backlog = append(backlog, client.NewEvent{OrderingKey: []byte("17"), Payload: fmt.Append(nil, i)})
	}
	m.publish("users", backlog...)
	m.wantOnlyOtherKeys()
	m.line("topic alter users --retention 1d")
	m.node().Advance(25 * time.Hour)
	poll.Until(t, 5*time.Second, "retention deletes all events", func(context.Context) string {
		return m.line("event list users --state all")
	})
	m.wantOnlyOtherKeys()

	m.awaitOutput("dlq list users --group mirror", "blocks its key")
	m.awaitOutput("event list users --group mirror --state dead --blocking", "blocks its key")
	m.awaitOutput("cluster status", "group mirror of topic users has 1 ordering key that a dead letter blocks")
	remedy := regexp.MustCompile(`almanac (dlq .* --blocking)`).FindStringSubmatch(m.line("cluster status"))
	if described := m.run("group", "describe", "users", "--group", "mirror"); !strings.Contains(described.err, remedy[0]) {
		t.Errorf("group describe prints %+v, without %q", described, remedy[0])
	}
	m.line(remedy[1])
	m.wantApplied(want...)
	m.awaitOutput("cluster status -o json", `"problems":[]`)
}

// A retry of the other letter would undo the effects of the events that have overtaken it.
func TestBlockingSelectsNoLetterWhoseHandlerGaveUp(t *testing.T) {
	t.Parallel()
	s := newShell(t)
	s.ok("topic", "create", "t", "--partitions", "1")
	s.ok("group", "create", "t", "--group", "workers", "--ordered", "--max-attempts", "1")
	for _, action := range []almanacv1.DeliveryAction{
		almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP, almanacv1.DeliveryAction_DELIVERY_ACTION_NACK,
	} {
		s.ok("event", "publish", "t", action.String(), "--key", "k")
		s.settle("t", s.receive("t")[0].Id, action, 0)
	}
	s.ok("dlq", "redrive", "t", "--group", "workers", "--blocking")
	left := s.ok("dlq", "list", "t", "--group", "workers")
	if !strings.Contains(left, "GIVE_UP") || strings.Contains(left, "NACK") || strings.Contains(left, "blocks") {
		t.Errorf("these dead letters are left:\n%s", left)
	}
}

func TestBlockSurvivesARestore(t *testing.T) {
	t.Parallel()
	m := newBlockedMirror(t)
	dir := t.TempDir()
	m.ok("backup", "create", dir, "--no-throttle")
	m.shell = newShell(t)
	m.ok("restore", dir, "--topic", "users", "--no-throttle")
	m.line("group resume users --group mirror")
	m.wantOnlyOtherKeys()
	m.line("dlq purge users --group mirror --blocking")
	m.wantApplied("banned")
}
