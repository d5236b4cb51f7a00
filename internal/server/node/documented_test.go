package node

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestNodeExportsEveryDocumentedMetric(t *testing.T) {
	t.Parallel()
	reference, err := os.ReadFile("../../../docs/reference/metrics.md")
	documented := regexp.MustCompile("(?m)^\\| `(almanac_\\w+)").FindAllStringSubmatch(string(reference), -1)
	if err != nil || len(documented) == 0 {
		t.Fatalf("the reference has no metrics: %v", err)
	}
	o := testOptions(t.TempDir())
	o.LogDropped = func() uint64 { return 0 } // the command supplies this with its log
	n := start(t, o)

	// Some series begin with the first call, stream or consumer group.
	c, ctx := connect(t, n), poll.Context(t, time.Minute)
	put(t, c, "a", "1")
	if _, err := c.Events.CreateTopic(ctx, "t", client.TopicOptions{Partitions: 1}); err != nil {
		t.Fatal(err)
	}
	s, err := c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "t", Group: "g"})
	if err != nil {
		t.Fatal(err)
	}
	_ = s.Close(ctx)
	if err := n.stores.states.Flush(); err != nil {
		t.Fatal(err)
	}
	poll.Until(t, 20*time.Second, "all metrics", func(context.Context) error {
		w := httptest.NewRecorder()
		n.admin.Handler().ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))
		var missing []string
		for _, match := range documented {
			needsFault := match[1] == "almanac_node_link_broken" // see TestFailover in package chaos
			if !needsFault && !strings.Contains(w.Body.String(), "# TYPE "+match[1]+" ") {
				missing = append(missing, match[1])
			}
		}
		if len(missing) > 0 {
			return fmt.Errorf("the node does not export %v", missing)
		}
		return nil
	})
	if shown(t, []*Node{n}, "almanac_state_bytes") == 0 {
		t.Error("the state store has no size after a flush")
	}
}
