//go:build e2e

package clients

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"reflect"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// The programs in testdata/values have the same samples.
var (
	sampleTime     = time.Date(2031, 5, 6, 7, 8, 9, 123456000, time.UTC)
	sampleDuration = client.Duration(49*time.Hour + 30500*time.Millisecond)
	sampleBytes    = []byte("\x89P\xff\xfe")
	sampleAccount  = sampleID{1<<53 + 1}
)

type sampleID struct {
	ID int64 `json:"id,string"`
}

type sampleRefund struct{ UserID, AmountCents int }

// TestScenariosSendValuesBetweenLanguages sends each type in the manual's table of values from each
// language to each language. Every task checks its argument, and returns it for its caller to
// check. The queues have the names of their workers' languages.
func TestScenariosSendValuesBetweenLanguages(t *testing.T) {
	tier.NeedProcesses(t)
	needDrivers(t)
	if drivers["typescript"] == "" || drivers["python"] == "" {
		t.Skip("ALMANAC_DRIVERS needs both typescript and python")
	}
	c := proctest.NewCluster(t, localcluster.Options{Binary: binary, Dir: t.TempDir(), Nodes: 1})
	c.Form()
	serveValues(t, c.Client)

	// Both programs use the packages that clients/*/check have installed beside the drivers.
	app := filepath.Join(filepath.Dir(drivers["typescript"]), "app")
	interpreter := filepath.Join(filepath.Dir(drivers["python"]), "env/bin/python")
	typescript := startValueProgram(t, c, "node", filepath.Join(app, "values.mjs"))
	python := startValueProgram(t, c, interpreter, filepath.Join(t.TempDir(), "values.py"))
	typescript.awaitLines("checked", 3)
	python.awaitLines("checked", 4)

	for _, language := range []string{"go", "python", "typescript"} {
		wantEcho(python, language, "time", sampleTime)
		wantEcho(python, language, "duration", sampleDuration)
		wantEcho(python, language, "bytes", sampleBytes)
		wantEcho(python, language, "integer", sampleAccount)
	}
	wantOutcome(python, "python", "refund", sampleRefund{17, 4200}, "17 4200")
	wantOutcome(python, "python", "duration", 30*time.Second, "dead: the arguments of duration are invalid")
	wantOutcome(python, "python", "plain_bytes", []byte("note"), "Base64Bytes")
	wantOutcome(python, "typescript", "integer", map[string]int64{"id": sampleAccount.ID}, "would round")
}

func valueTask[A, R any](language, name string) client.Task[A, R] {
	return client.NewTask[A, R](client.NewQueue(language, client.QueueOptions{}), name, client.TaskOptions{Attempts: 1})
}

func serveValues(t *testing.T, c *client.Client) {
	refund := valueTask[sampleRefund, string]("go", "refund").Handler(
		func(_ context.Context, r sampleRefund) (string, error) {
			return fmt.Sprint(r.UserID, r.AmountCents), nil
		})
	var worker sync.WaitGroup
	worker.Go(func() {
		err := c.Serve(t.Context(), client.ServeOptions{}, refund, echoHandler("time", sampleTime),
			echoHandler("duration", sampleDuration), echoHandler("bytes", sampleBytes),
			echoHandler("integer", sampleAccount))
		if err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(worker.Wait)
}

func echoHandler[T any](name string, want T) client.TaskHandler {
	return valueTask[T, T]("go", name).Handler(func(_ context.Context, got T) (T, error) {
		if !reflect.DeepEqual(got, want) {
			return got, fmt.Errorf("got %v, want %v", got, want)
		}
		return got, nil
	})
}

// startValueProgram copies a program of testdata/values to a path, and runs it.
func startValueProgram(t *testing.T, c *proctest.Cluster, interpreter, path string) *run {
	r := &run{t: t, client: c.Client, language: filepath.Base(interpreter), Name: "values"}
	source, err := os.ReadFile(filepath.Join("testdata/values", filepath.Base(path)))
	r.must(err)
	r.must(os.WriteFile(path, source, 0o600))
	r.captureOutput()
	r.process.Command = func() (string, []string) { return interpreter, []string{path, c.Nodes[0].HTTP} }
	r.must(r.process.Start())
	return r
}

func callValueTask[R, A any](r *run, language, name string, argument A) (R, error) {
	r.t.Helper()
	handle, err := valueTask[A, R](language, name).Enqueue(r.context(), r.client, argument)
	r.must(err)
	return handle.Result(r.context())
}

func wantEcho[T any](r *run, language, name string, want T) {
	r.t.Helper()
	if got, err := callValueTask[T](r, language, name, want); err != nil || !reflect.DeepEqual(got, want) {
		r.errorf("%s returns the %s %v, %v; want %v", language, name, got, err, want)
	}
}

// wantOutcome checks a part of a job's result or error.
func wantOutcome[A any](r *run, language, name string, argument A, want string) {
	r.t.Helper()
	if got := fmt.Sprint(callValueTask[any](r, language, name, argument)); !strings.Contains(got, want) {
		r.errorf("the task %s in %s ends with %q for %v, want %q", name, language, got, argument, want)
	}
}
