//go:build e2e

package e2e

import (
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"

	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// After the backup, both topics assign the same sequence number to different events.
func TestRestoreKeepsWebhookIDsWithoutReusingLaterOnes(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c, dir := start(t, 1), t.TempDir()
	type event struct{ Topic, Payload string }
	var ids sync.Map
	target := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
		var e event
		if json.NewDecoder(r.Body).Decode(&e) == nil {
			ids.Store(e, r.Header.Get("webhook-id"))
		}
	}))
	t.Cleanup(target.Close)
	idOf := func(topic, payload string) string {
		poll.True(t, payload+" of "+topic, func() bool { _, ok := ids.Load(event{topic, payload}); return ok })
		id, _ := ids.Load(event{topic, payload})
		return id.(string)
	}
	c.mustRun("topic", "create", "t", "--partitions", "1")
	c.mustRun("group", "create", "t", "--group", "g", "--push", target.URL)
	c.mustRun("group", "pause", "t", "--group", "g")
	c.mustRun("event", "publish", "t", "saved")
	c.mustRun("backup", "create", dir)
	c.mustRun("restore", dir, "--topic", "t=copy")
	for _, topic := range []string{"t", "copy"} {
		c.mustRun("event", "publish", topic, "later")
		c.mustRun("group", "resume", topic, "--group", "g")
	}
	if a, b := idOf("t", "saved"), idOf("copy", "saved"); a != b {
		t.Errorf("the restore has changed the ID %s to %s", a, b)
	}
	if a, b := idOf("t", "later"), idOf("copy", "later"); strings.Split(a, "_")[1] == strings.Split(b, "_")[1] {
		t.Errorf("different events have the IDs %s and %s, which differ only if their due times do", a, b)
	}
}
