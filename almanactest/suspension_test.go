package almanactest_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/almanacdb/almanac/client"
)

func failingStep(ctx context.Context, name string) (string, error) {
	return client.Step(ctx, name, func(context.Context) (string, error) { return "", errors.New("smtp") })
}

func TestSuspensionHidesOnlyCaughtFailures(t *testing.T) {
	j := startJobs(t)
	j.work(1, func(ctx context.Context, e *client.Event) (string, error) {
		_, failed := failingStep(ctx, "ask")
		_, _, suspended := client.WaitFor[int](ctx, "ok", 0)
		return "", fmt.Errorf("wrapped: %w", map[string]error{
			"returned": failed,
			"joined":   errors.Join(suspended, failed),
			"caught":   errors.Join(suspended, suspended),
		}[e.MessageID])
	})
	j.publish("returned", "joined", "caught")
	j.awaitStatus("returned", backoff)
	j.awaitStatus("joined", backoff)
	j.awaitStatus("caught", snoozed)
}

func TestSkippedStepIsReportedOnce(t *testing.T) {
	j := startJobs(t)
	warnings := make(chan string, 10)
	j.c = connect(t, j.Server, client.Options{Warn: func(message string) { warnings <- message }})
	j.work(1, func(ctx context.Context, _ *client.Event) (string, error) {
		_, _, _ = client.WaitFor[int](ctx, "ok", 0)
		_, _ = failingStep(ctx, "ask")
		return failingStep(ctx, "other")
	})
	j.publish("j")
	j.awaitStatus("j", snoozed)
	if len(warnings) != 1 || !strings.Contains(<-warnings, `"ask" has not run`) {
		t.Error("want one warning, about the first step")
	}
}

func TestStepNamesTheMissingFeatureLevel(t *testing.T) {
	j := startJobs(t)
	j.intercept(func(context.Context, any, func() error) error {
		return status.Error(codes.Unimplemented, "unknown service")
	})
	j.work(1, func(ctx context.Context, _ *client.Event) (string, error) { return failingStep(ctx, "ask") })
	j.publish("j")
	if got := j.awaitStatus("j", backoff).Error; !strings.Contains(got, "feature level 6") {
		t.Errorf("the job failed with %q", got)
	}
}
