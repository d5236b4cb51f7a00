package events

import (
	"bytes"
	"errors"
	"slices"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/history"
)

// taskHeader is the header that has the name of a job's task.
const taskHeader = "task"

// isJob reports whether the event with these headers is the job of a task or a workflow.
func isJob(headers []client.Header) bool {
	return slices.ContainsFunc(headers, func(h client.Header) bool { return h.Name == taskHeader })
}

// taskFlag is the value of --task. It rejects an empty name, which would select all tasks.
type taskFlag string

func (f *taskFlag) String() string { return string(*f) }
func (f *taskFlag) Type() string   { return "string" }

func (f *taskFlag) Set(name string) error {
	if name == "" {
		return errors.New("the name must not be empty")
	}
	if *f != "" && string(*f) != name {
		return errors.New("the flag must not be repeated")
	}
	*f = taskFlag(name)
	return nil
}

// taskText formats an event's task for a line of text output. It returns "" if there is none.
func taskText(headers []client.Header) string {
	for _, h := range headers {
		if h.Name == taskHeader {
			return taskHeaderText(h.Value)
		}
	}
	return ""
}

func taskHeaderText(value []byte) string {
	if name, ok := bytes.CutPrefix(value, []byte(history.TaskPrefix)); ok {
		return " workflow=" + cli.Printable(name)
	}
	return " task=" + cli.Printable(value)
}
