package events

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// envPrefix is the prefix of the environment variables that describe an event to the --exec
// command.
const envPrefix = "ALMANAC_EVENT_"

// statusSnooze is the exit status with which a command asks to be run again later. It is
// EX_TEMPFAIL of sysexits.h.
const statusSnooze = 75

// execute runs the --exec command for each event, one at a time. It returns after f.count events,
// or when the context `timed` ends. It always lets a running command finish first.
//
// A signal cancels both `ctx` and `timed`, while the --timeout flag cancels only `timed`.
func (f *subscribeFlags) execute(
	ctx, timed context.Context, a *cli.App, s *client.Subscription,
) (received int, _ error) {
	succeeded := false
	for ; (f.count == 0 || received < f.count) && timed.Err() == nil; received++ {
		e, err := s.Next(timed)
		if err != nil {
			return received, err
		}
		held, stop := s.Hold(context.Background(), e)
		warn := context.AfterFunc(held, func() {
			a.Note(fmt.Sprintf("%s/%d %s was cancelled or may be redelivered, but its command is still running",
				e.Topic, e.Partition, e.Position))
		})
		status, failure, err := f.runCommand(a, e)
		lost := !warn()
		stop()
		switch {
		case err != nil:
			return received, err
		case status == 0:
			succeeded, err = true, s.Ack(e)
		case lost: // another member may have the event, so this failure must not count
			_ = s.Nack(client.NackOptions{Snooze: true}, e)
		case status == statusSnooze && f.snooze > 0:
			succeeded, err = true, s.Nack(client.NackOptions{Snooze: true, Delay: f.snooze}, e)
		case cannotRun(status) && !succeeded: // probably a typo in the command, so do not nack the event
			return received, errCannotRun(failure)
		case signalled(ctx, status):
			return received, nil // the signal probably killed the command too, so do not nack the event
		default:
			err = f.nackFailure(a, s, e, failure)
		}
		if err != nil {
			return received, err
		}
	}
	return received, nil
}

// signalled reports whether this process received a signal at about the time that the --exec
// command failed. A signal to the process group can kill the command before ctx is cancelled, so
// signalled waits briefly for the cancellation.
func signalled(ctx context.Context, status int) bool {
	grace := 20 * time.Millisecond // the command may have caught the signal and exited normally, so wait briefly
	if status < 0 || status > 128 {
		grace = time.Second
	}
	select {
	case <-ctx.Done():
	case <-time.After(grace):
	}
	return ctx.Err() != nil
}

// runCommand runs the --exec command for one event. It returns the exit status, which is -1 if a
// signal killed the command. If the command failed, runCommand also returns a description to
// include in the nack. A non-nil error means that no event can be handled, so the subscription must
// stop.
func (f *subscribeFlags) runCommand(a *cli.App, e *client.Event) (status int, failure string, _ error) {
	exited := make(chan struct{})
	// The output is that of the user's own program, which may use colours.
	stdout, outErr := forwardOutput(cli.Unescaped(a.Out), exited)
	stderr, errErr := forwardOutput(cli.Unescaped(a.Err), exited)
	if err := errors.Join(outErr, errErr); err != nil {
		return 0, "", err
	}
	cmd := shellCommand(f.exec)
	cmd.Env, cmd.WaitDelay = eventEnv(os.Environ(), f.group, e), pipeTimeout
	cmd.Stdin, cmd.Stdout, cmd.Stderr = bytes.NewReader(e.Payload), stdout.pipe, stderr.pipe
	err := cmd.Run()
	close(exited)
	stdout.wait()
	stderr.wait()
	switch {
	case cmd.ProcessState == nil && tooLarge(err):
		return -1, "the headers of the event are too large for environment variables", nil
	case cmd.ProcessState == nil:
		return 0, "", &client.Error{
			Reason: client.ReasonInvalid, Message: "cannot start the shell for --exec: " + err.Error(),
			Remedy: "run `almanac` on a machine or in a container image that has a shell",
		}
	case stdout.err != nil:
		return 0, "", stdout.err
	}
	failure = cmd.ProcessState.String()
	tail := bytes.TrimSpace(stderr.tail)
	if line := tail[bytes.LastIndexByte(tail, '\n')+1:]; len(line) > 0 {
		failure += ": " + strings.ToValidUTF8(string(line), "\uFFFD")
	}
	return cmd.ProcessState.ExitCode(), failure, nil
}

// nackFailure nacks an event whose command failed, and reports that on stderr.
func (f *subscribeFlags) nackFailure(a *cli.App, s *client.Subscription, e *client.Event, failure string) error {
	o := f.nack
	o.Error = cmp.Or(o.Error, failure)
	if err := s.Nack(o, e); err != nil {
		return err
	}
	record := (&cli.Record{}).Str("topic", e.Topic).Num("partition", int64(e.Partition))
	record.Str("position", e.Position.String()).Str("id", e.MessageID).Str("nacked", failure)
	text := fmt.Sprintf("nacked %s/%d %s%s: %s",
		e.Topic, e.Partition, e.Position, idAndKeyText(e.MessageID, e.OrderingKey), cli.Printable([]byte(failure)))
	return a.Emit(a.Err, record, text)
}

// eventEnv returns the environment for the --exec command. It adds variables that describe the
// event e to the inherited environment.
func eventEnv(inherited []string, group string, e *client.Event) []string {
	env := slices.DeleteFunc(inherited, func(v string) bool { return strings.HasPrefix(v, envPrefix) })
	set := func(name, value string) {
		if strings.ContainsRune(value, 0) { // an environment variable cannot contain a zero byte
			name, value = name+"_BASE64", base64.StdEncoding.EncodeToString([]byte(value))
		}
		env = append(env, envPrefix+name+"="+value)
	}
	set("TOPIC", e.Topic)
	set("GROUP", group)
	set("PARTITION", fmt.Sprint(e.Partition))
	set("POSITION", e.Position.String())
	set("ID", e.MessageID)
	set("KEY", string(e.OrderingKey))
	set("DUE_MS", fmt.Sprint(e.Position.DueMS))
	set("ATTEMPT", fmt.Sprint(e.Attempt))
	set("FAILURES", fmt.Sprint(e.Failures))
	set("REPLAYED", strconv.FormatBool(e.Replayed))
	for _, h := range e.Headers {
		set("HEADER_"+strings.Map(envRune, h.Name), string(h.Value))
	}
	return env
}

// envRune maps a character of a header name to a character that is valid in a shell variable name.
func envRune(r rune) rune {
	switch {
	case 'a' <= r && r <= 'z':
		return r - 'a' + 'A'
	case 'A' <= r && r <= 'Z', '0' <= r && r <= '9':
		return r
	}
	return '_'
}

// checkCommand rejects a command that would fail for every event.
func checkCommand(command string) error {
	if strings.TrimSpace(command) == "" {
		return cli.Usagef("--exec must not be empty")
	}
	if cmd := syntaxCheck(command); cmd != nil {
		if out, err := cmd.CombinedOutput(); errors.As(err, new(*exec.ExitError)) {
			return cli.Usagef("--exec is not a valid shell command: %s", bytes.TrimSpace(out))
		}
	}
	// Check the command before receiving any event, because every delivery counts towards an
	// event's delivery limit. If a supervisor kept restarting a subscriber with a mistyped command,
	// valid events would end up in the dead-letter queue.
	if program := missingProgram(command); program != "" {
		return errCannotRun(program + " is not found or not executable")
	}
	return nil
}

func errCannotRun(cause string) error {
	return &client.Error{
		Reason: client.ReasonInvalid, Message: "the shell cannot run the command of --exec: " + cause,
		Remedy: "check that the program exists and is executable; if it is not in PATH, give its path, such as " +
			"./handle",
	}
}
