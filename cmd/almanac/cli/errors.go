package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Exit codes.
const (
	ExitDone     = 0
	ExitError    = 1
	ExitUsage    = 2
	exitDeadline = 3
)

// exitCode returns the exit code for an error.
func exitCode(err error) int {
	switch {
	case err == nil:
		return ExitDone
	case errors.As(err, new(usageError)) && !errors.As(err, new(partialError)):
		return ExitUsage
	case client.ReasonOf(err) == client.ReasonDeadline, errors.Is(err, context.DeadlineExceeded):
		return exitDeadline
	}
	return ExitError
}

// failure describes the error that ended a command. It is also the JSON form of that error.
type failure struct {
	Error  string `json:"error"`
	Reason string `json:"reason"`
	Remedy string `json:"remedy"`

	RetryAfterMS int64 `json:"retry_after_ms,omitempty"` // set only for the reason rate_limited

	usage []string // usage line and example; set only for usage errors
}

func describe(cmd *cobra.Command, err error) failure {
	var e *client.Error
	var f *fault.Error // a node that runs inside this process returns this error type
	var unwritten outputError
	var out failure
	switch {
	case errors.As(err, &unwritten):
		out = failure{
			Error:  err.Error(),
			Reason: "output",
			Remedy: "check the file or pipe that receives the output; the operation itself may have succeeded",
		}
	case errors.As(err, &e):
		out = failure{
			Error: err.Error(), Reason: string(e.Reason), Remedy: e.Remedy, RetryAfterMS: e.RetryAfter.Milliseconds(),
		}
	case errors.As(err, &f):
		out = failure{Error: err.Error(), Reason: f.Kind.String(), Remedy: f.Remedy}
	case errors.Is(err, context.DeadlineExceeded):
		out = failure{Error: err.Error(), Reason: string(client.ReasonDeadline)}
	case errors.Is(err, context.Canceled):
		out = failure{Error: err.Error(), Reason: string(client.ReasonCancelled)}
	default:
		out = failure{Error: err.Error(), Reason: string(client.ReasonInternal)}
	}
	half := partialError{}
	partly := errors.As(err, &half)
	switch {
	case !errors.As(err, new(usageError)):
	case partly:
		out.Reason, out.Remedy = string(client.ReasonInvalid), UsageRemedy(err)
	default:
		out.Reason, out.Remedy, out.usage = "usage", UsageRemedy(err), usageLines(cmd)
	}
	if out.Remedy == "" || out.Remedy == client.RemedyUnreachable {
		out.Remedy = remedies[out.Reason]
	}
	if partly {
		out.Remedy = strings.TrimPrefix(out.Remedy+"; ", "; ") + cmp.Or(half.remedy,
			"run the command again to process the remainder")
	}
	return out
}

// remedies maps error reasons to default advice for the user. Most of these errors arise in this
// process or in the connection, so no server can supply advice for them.
//
// The default is used if an error has no advice of its own. It also replaces the client library's
// generic advice, which does not mention command-line flags.
var remedies = map[string]string{
	string(client.ReasonUnavailable): "start a node with `almanac start`, or specify other nodes with --endpoints",
	string(client.ReasonDeadline): "check --endpoints and that the nodes are running, or allow more time with " +
		"--request-timeout",
	string(client.ReasonInternal): "check the logs of the nodes",
	string(client.ReasonTooLarge): "send less data in each request",
}

// report prints the error with which a command ended, as text or as JSON.
func (a *App) report(cmd *cobra.Command, err error, asJSON bool) {
	f := describe(cmd, err)
	if asJSON {
		if f.usage != nil {
			f.Remedy = strings.TrimPrefix(f.Remedy+"; "+strings.Join(f.usage, "; "), "; ")
		}
		a.printJSONMessage(f)
		return
	}
	fmt.Fprintf(a.Err, "error: %s (%s)\n", f.Error, f.Reason)
	if f.Remedy != "" {
		fmt.Fprintf(a.Err, "remedy: %s\n", f.Remedy)
	}
	for _, line := range f.usage {
		fmt.Fprintln(a.Err, line)
	}
}
