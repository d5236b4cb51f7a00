package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/clients/program"
)

func (d *driver) interpret(ctx context.Context) error {
	queue := client.NewQueue(d.Name, client.QueueOptions{})
	workflow := client.NewWorkflow[program.Job, string](queue, "program", client.TaskOptions{Attempts: d.Attempts})
	return d.c.Serve(ctx, client.ServeOptions{Concurrency: concurrency},
		workflow.Handler(func(flow *client.Flow, job program.Job) (string, error) {
			in := &interpreter{driver: d, self: workflow, flow: flow, job: job, seen: job.Seen}
			if err := in.run(job.Main, ""); err != nil {
				return "", err
			}
			if job.Restarts() {
				return workflow.Restart(flow, job.Next(in.seen))
			}
			return string(in.seen), nil
		}))
}

// interpreter is one run of the workflow's function.
type interpreter struct {
	*driver
	self client.Workflow[program.Job, string]
	flow *client.Flow
	job  program.Job
	seen program.Seen
}

func (in *interpreter) run(s program.Statement, suffix string) (err error) {
	part := func(i int) error { return in.run(s.Body[i], suffix) }
	switch s.Op {
	case program.Sequence:
		for i := 0; i < len(s.Body) && err == nil; i++ {
			err = part(i)
		}
		return err
	case program.Loop:
		for i := 0; i < s.Times && err == nil; i++ {
			err = in.run(s.Body[0], suffix+"-"+strconv.Itoa(i))
		}
		return err
	case program.If:
		return in.run(in.seen.Choose(s.Body), suffix)
	case program.Catch:
		if part(0) != nil {
			return part(1)
		}
	case program.Saga:
		if err := part(0); err != nil {
			return cmp.Or(part(1), err)
		}
	case program.Joined:
		if err := part(0); err != nil {
			return errors.Join(err, part(1))
		}
	case program.Restart:
		return part(0)
	case program.Finally:
		defer func() { err = cmp.Or(part(1), err) }()
		return part(0)
	case program.Added:
		if in.Deploy == program.Unguarded || (in.Deploy == program.Guarded && in.flow.Changed(s.Name)) {
			return part(0)
		}
	default:
		return in.see(in.call(s, suffix))
	}
	return nil
}

func (in *interpreter) see(result string, err error) error {
	switch failure, failed := errors.AsType[*client.StepError](err); {
	case err == nil:
		in.seen.Add(result)
	case failed && strings.Contains(failure.Message, program.TimeLimit):
		in.seen.Add(program.TimeLimit)
	case failed:
		in.seen.Add(failure.Message)
	case !errors.Is(err, client.ErrCancelled):
		fmt.Println("unexpected", in.job.Path, err)
	}
	return err
}

func (in *interpreter) call(s program.Statement, suffix string) (string, error) {
	name, duration := s.Name+suffix, time.Duration(s.MS)*time.Millisecond
	switch s.Op {
	case program.Step:
		return client.RunStep(in.flow, name, in.effect(s, name), stepOptions(s)...)
	case program.Transaction:
		return in.transaction(s, name)
	case program.Sleep:
		return name, in.flow.Sleep(name, duration)
	case program.Receive:
		signal, received, err := client.Receive[string](in.flow, duration, s.Signals...)
		if !received {
			return "timeout", err
		}
		return signal.Name + "=" + signal.Value, err
	case program.Children:
		return in.children(s.Body, name)
	case program.All:
		return in.all(s.Body, suffix)
	}
	return "", fmt.Errorf("unknown statement %q", s.Op)
}

func stepOptions(s program.Statement) []client.StepOption {
	options := []client.StepOption{client.StepAttempts(uint32(s.Attempts))}
	if s.Cleanup {
		options = append(options, client.NotCancellable())
	}
	if s.MS > 0 {
		options = append(options, client.StepTimeout(time.Duration(s.MS)*time.Millisecond))
	}
	return options
}

// effect returns the function of a step. It reports its run to the test, which counts the runs.
func (in *interpreter) effect(s program.Statement, name string) func(context.Context) (string, error) {
	input, id := string(in.seen), client.EventOf(in.flow.Context()).MessageID
	return func(ctx context.Context) (string, error) {
		query := url.Values{"id": {id}, "job": {in.job.Path}, "step": {name}, "input": {input}}
		if s.Op == program.Step {
			query.Set("key", client.IdempotencyKey(ctx))
		}
		response, err := http.Get(in.Effects + "?" + query.Encode())
		if err != nil {
			return "", err
		}
		defer response.Body.Close()
		var runs int
		if err := json.NewDecoder(response.Body).Decode(&runs); err != nil {
			return "", err
		}
		switch {
		case s.Hangs == program.Heeding:
			<-ctx.Done()
			return "", context.Cause(ctx)
		case s.Hangs == program.Ignoring:
			time.Sleep(program.IgnoringFor)
		case runs <= s.Fails:
			return "", errors.New(name + " failed")
		}
		return name, nil
	}
}

func (in *interpreter) transaction(s program.Statement, name string) (string, error) {
	effect, key := in.effect(s, name), in.key(in.job.Path+":"+name)
	count := func(ctx context.Context, tx *client.Tx) error {
		if s.Hangs != "" {
			return tx.Put(key, []byte("1")) // The time limit could end a read, and so prevent the effect.
		}
		return add(ctx, tx, key, 1)
	}
	return client.RunTx(in.flow, name, func(ctx context.Context, tx *client.Tx) (string, error) {
		if err := count(ctx, tx); err != nil {
			return "", err
		}
		return effect(ctx)
	}, stepOptions(s)...)
}

func (in *interpreter) all(body []program.Statement, suffix string) (string, error) {
	results := make([]string, len(body))
	steps := make([]*client.ParallelStep, len(body))
	for i, s := range body {
		steps[i] = client.NewStep(s.Name+suffix, &results[i], in.effect(s, s.Name+suffix), stepOptions(s)...)
	}
	err := in.flow.All(steps...)
	return strings.Join(results, ","), err
}

func (in *interpreter) children(body []program.Statement, name string) (string, error) {
	children, err := in.self.RunChildren(in.flow, name, in.job.Children(name, body))
	results := make([]string, len(children))
	for i, child := range children {
		results[i] = child.Value
		if child.Err != nil {
			results[i] = program.FailedChild
		}
	}
	return strings.Join(results, ","), err
}
