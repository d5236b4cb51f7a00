package node

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// A key's history lists every write, including deletes, as far back as its keyspace retains them.
// It is also available through a node without a replica.
func TestHistoryOfAKey(t *testing.T) {
	t.Parallel()
	_, nodes := three(t)
	c := connect(t, nodes...)
	ctx := poll.Context(t, time.Minute)
	poll.Until(t, 20*time.Second, "the keyspace", func(ctx context.Context) error {
		_, err := c.Keyspaces.Create(ctx, &almanacv1.KeyspacesCreateRequest{Name: "one", Replicas: 1, IfNotExists: true})
		return err
	})
	kv := c.WithKeyspace("one")
	var want []string
	for i := range 50 {
		if i%10 == 9 {
			if _, err := kv.Delete(ctx, client.Key([]byte("k"))); err != nil {
				t.Fatal(err)
			}
			want = append(want, "deleted")
			continue
		}
		if _, err := kv.Put(ctx, []byte("k"), fmt.Append(nil, i)); err != nil {
			t.Fatal(err)
		}
		want = append(want, fmt.Sprint(i))
	}
	slices.Reverse(want)
	for _, n := range nodes {
		var got []string
		for v, err := range connect(t, n).WithKeyspace("one").History(ctx, []byte("k")) {
			switch {
			case err != nil:
				t.Fatal(err)
			case v.Deleted:
				got = append(got, "deleted")
			default:
				got = append(got, string(v.Value))
			}
			if time.Since(v.Written).Abs() > time.Hour {
				t.Fatalf("%s was written at %v", v.Value, v.Written)
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("%q, want %q", got, want)
		}
	}
}

func TestHistoryOfAKeyOverHTTP(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.HTTPAPI = true
	n := start(t, o)
	ctx := poll.Context(t, time.Minute)
	for _, method := range []string{http.MethodPut, http.MethodPut, http.MethodDelete} {
		if status, body, err := ask(ctx, n, method, "/v1/kv/default/k"); err != nil || status != http.StatusNoContent {
			t.Fatal(status, body, err)
		}
	}
	for query, want := range map[string]string{
		"history=2": `"deleted":true,`, "history=0": "use the number of versions",
		"history=1001":     "exceeds the maximum of 1000",
		"history=2&from=1": "unknown parameter", "history=9&before=1": "is not a valid revision",
	} {
		_, body, err := ask(ctx, n, http.MethodGet, "/v1/kv/default/k?"+query)
		if err != nil || !strings.Contains(body, want) || want[0] == '"' && strings.Count(body, "\n") != 2 {
			t.Errorf("%s: %s %v", query, body, err)
		}
	}
}
