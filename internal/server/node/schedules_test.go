package node

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestSchedulesAreListedInPagesAcrossRanges(t *testing.T) {
	t.Parallel()
	ctx, c := poll.Context(t, 2*time.Minute), connect(t, start(t, testOptions(t.TempDir())))
	if _, err := c.Events.CreateTopic(ctx, "t", client.TopicOptions{Partitions: 40}); err != nil {
		t.Fatal(err)
	}
	var names []string
	var puts errgroup.Group
	puts.SetLimit(64)
	for i := range 1500 {
		name := fmt.Sprintf("s%04d", i)
		names = append(names, name)
		puts.Go(func() error {
			_, err := c.Schedules.Put(ctx, "t", name,
				client.ScheduleDefinition{Cron: "0 0 29 2 *", TimeZone: "Asia/Tokyo"})
			return err
		})
	}
	if err := puts.Wait(); err != nil {
		t.Fatal(err)
	}
	var got []string
	for s, err := range c.Schedules.List(ctx, "t") {
		if next := s.Next.UTC().Format("01-02 15:04"); err != nil || next != "02-28 15:00" {
			t.Fatalf("%+v, %v", s, err)
		}
		got = append(got, s.Name)
	}
	if !slices.Equal(got, names) {
		t.Errorf("the list has %d names, from %q to %q", len(got), got[0], got[len(got)-1])
	}
}

func TestSchedulesAndPushNeedPermissionsAndKeepSecrets(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.Audit = filepath.Join(t.TempDir(), "audit")
	n := start(t, o)
	ctx, setup := poll.Context(t, 2*time.Minute), connect(t, n)
	if _, err := setup.Events.CreateTopic(ctx, "t", client.TopicOptions{Partitions: 1}); err != nil {
		t.Fatal(err)
	}
	users := make(map[string]*client.Client)
	for name, grants := range map[string][]string{
		"root": nil, "manager": {"manage:t"}, "reader": {"subscribe:t", "publish:t"},
		"both": {"manage:t", "subscribe:t"},
	} {
		if _, err := setup.Access.CreateUser(ctx,
			&almanacv1.CreateUserRequest{User: &almanacv1.User{Name: name, Grants: grants}}); err != nil {
			t.Fatal(err)
		}
		users[name] = showing(t, n, tokenFor(ctx, t, setup, name, name))
	}
	if _, err := users["root"].Access.Set(ctx, true); err != nil {
		t.Fatal(err)
	}
	// The group is paused and the schedule is yearly, so nothing is sent to this URL.
	push := &almanacv1.PushSettings{Url: new("http://" + n.HTTPAddress() + "/hook"), Secret: new(pushSecret)}
	for _, step := range []struct {
		what, allowed string
		call          func(context.Context, *client.Client) (any, error)
	}{
		{"put", "manager both", func(ctx context.Context, c *client.Client) (any, error) {
			return c.Schedules.Put(ctx, "t", "s",
				client.ScheduleDefinition{Cron: "@yearly", Payload: []byte("private")})
		}},
		{"pause", "manager both", func(ctx context.Context, c *client.Client) (any, error) {
			return c.Schedules.SetPaused(ctx, "t", "s", true)
		}},
		{"get", "reader both", func(ctx context.Context, c *client.Client) (any, error) {
			_, err := c.Schedules.Get(ctx, "t", "s")
			return nil, err
		}},
		{"create", "both", func(ctx context.Context, c *client.Client) (any, error) {
			return c.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{
				Topic: "t", Group: "g", Push: push, Policy: &almanacv1.GroupPolicy{Paused: new(true)},
			})
		}},
		{"alter", "both", func(ctx context.Context, c *client.Client) (any, error) {
			return c.Groups.Alter(ctx, &almanacv1.GroupsAlterRequest{Topic: "t", Group: "g", Push: push})
		}},
		{"describe", "reader both", func(ctx context.Context, c *client.Client) (any, error) {
			return c.Groups.Describe(ctx, "t", "g")
		}},
	} {
		for _, user := range []string{"manager", "reader", "both"} {
			want := denied
			if strings.Contains(step.allowed, user) {
				want = ""
			}
			response, err := step.call(ctx, users[user])
			wantReason(t, step.what+" by "+user, err, want)
			if text := fmt.Sprintf("%s", response); strings.Contains(text, "private") ||
				strings.Contains(text, "whsec") {
				t.Errorf("%s returns %s", step.what, text)
			}
		}
	}
	stop(n)
	audit, err := os.ReadFile(o.Audit)
	for text, want := range map[string]bool{"@yearly": true, n.HTTPAddress(): true, "payload": false, "whsec": false} {
		if err != nil || strings.Contains(string(audit), text) != want {
			t.Errorf("the audit log must contain %q: %t; %v", text, want, err)
		}
	}
}
