// Package cli has what the commands of almanac share: the connection to the cluster, results as
// text and as JSON, errors with advice, and flags for values as people write them.
package cli

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/printable"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/server/config"
)

// App is what the commands of a run share: where they read and write, and how they reach the
// cluster.
type App struct {
	In       io.Reader
	Out, Err io.Writer

	Endpoints   []string
	Certs       string // directory with certificates; empty: connections are not encrypted
	Keyspace    string // of the keys that commands read and write
	output      string
	Timeout     time.Duration
	credentials credentials
	timeoutSet  bool // the user gave --request-timeout
	tryingOnce  sync.Once

	// set by tests: treat stdin and stderr as a terminal
	Terminal bool
	Dial     func(ctx context.Context, o client.Options) (*client.Client, error) // replaced by tests
}

// Flags adds the flags that all commands have.
func (a *App) Flags(root *cobra.Command) {
	flags := root.PersistentFlags()
	flags.StringSliceVar(&a.Endpoints, "endpoints", defaultEndpoints(),
		"client addresses of some nodes, in any order: host:port, or host for port 7400 (env ALMANAC_ENDPOINTS)")
	flags.StringVar(&a.Certs, "certs", config.Getenv("ALMANAC_CERTS"),
		"directory with your certificate, for nodes that encrypt: ca.crt, tls.crt and tls.key (env ALMANAC_CERTS)")
	flags.StringVarP(&a.output, "output", "o", "text", "text or json")
	SpanVar(flags, &a.Timeout, "request-timeout", 30*time.Second,
		"the most time that one request may take; if given, also to find a node that answers")
	a.credentials.flags(root)
	root.SetFlagErrorFunc(flagError)
	root.PersistentPreRunE = func(cmd *cobra.Command, _ []string) error {
		a.timeoutSet = cmd.Flags().Changed("request-timeout")
		if a.output != "text" && a.output != "json" {
			return Usagef("--output is text or json, not %q", a.output)
		}
		if a.Timeout <= 0 {
			return Usagef("--request-timeout is above 0")
		}
		var err error
		if a.Certs, err = datadir.LocalPath(a.Certs); err != nil {
			return Usage(fmt.Errorf("--certs: %w", err), "")
		}
		return a.loadCredentials(cmd)
	}
}

func defaultEndpoints() []string {
	if list := config.Getenv("ALMANAC_ENDPOINTS"); list != "" {
		return strings.Split(list, ",")
	}
	return []string{client.DefaultEndpoint}
}

// Run executes one command line and returns its exit code.
func (a *App) Run(ctx context.Context, root *cobra.Command, args []string) int {
	a.In, a.Out = &stdinReader{from: a.In, ctx: ctx}, &stdoutWriter{to: a.Out, stop: ctx.Done()}
	root.SetIn(a.In)
	root.SetOut(a.Out)
	root.SetErr(a.Err)
	root.SetArgs(args)
	cmd, err := root.ExecuteContextC(ctx)
	if err != nil {
		a.report(cmd, err, a.JSON() || requestsJSON(args))
	}
	return exitCode(err)
}

// JSON says whether the user wants results as JSON.
func (a *App) JSON() bool { return a.output == "json" }

// requestsJSON looks for the output flag in a command line that could not be parsed.
func requestsJSON(args []string) bool {
	for i, arg := range args {
		switch arg {
		case "--":
			return false
		case "--output=json", "-o=json", "-ojson":
			return true
		case "--output", "-o":
			if i+1 < len(args) && args[i+1] == "json" {
				return true
			}
		}
	}
	return false
}

// Open returns a client for the cluster.
func (a *App) Open(ctx context.Context) (*client.Client, error) {
	return a.Dial(ctx, a.Options(a.Endpoints))
}

// connectTimeout is how long a command looks for a node that answers, unless the user gives
// --request-timeout.
const connectTimeout = 2500 * time.Millisecond

// reportTrying prints, once, the addresses at which no node has answered yet.
func (a *App) reportTrying(addresses []string) {
	a.tryingOnce.Do(func() {
		if a.JSON() {
			line, _ := json.Marshal(map[string][]string{"trying": addresses}) // encoding strings never fails
			fmt.Fprintf(a.Err, "%s\n", printable.JSON(line))
			return
		}
		fmt.Fprintf(a.Err, "trying %s ...\n", strings.Join(addresses, ", "))
	})
}

// Options returns how to reach a cluster at some addresses.
func (a *App) Options(endpoints []string) client.Options {
	o := client.Options{
		Certs:      a.Certs,
		Token:      a.credentials.token,
		User:       a.credentials.user,
		Password:   a.credentials.password,
		Insecure:   a.credentials.insecure,
		Timeout:    a.Timeout,
		ConnectFor: connectTimeout,
		Trying:     a.reportTrying,
	}
	if a.timeoutSet { // the last failure says more than that the time is over, so tries end a little earlier
		o.ConnectFor = a.Timeout - a.Timeout/10
		o.RetryFor = o.ConnectFor
	}
	for _, e := range endpoints {
		if e = strings.TrimSpace(e); e != "" {
			o.Endpoints = append(o.Endpoints, e)
		}
	}
	return o
}

// ExtendTimeout gives a request more time than usual, unless the user has given --request-timeout.
func (a *App) ExtendTimeout(ctx context.Context, more time.Duration) (context.Context, context.CancelFunc) {
	if a.timeoutSet {
		more = 0
	}
	return context.WithTimeout(ctx, a.Timeout+more)
}

// With calls f with a client and closes the client.
func (a *App) With(ctx context.Context, f func(*client.Client) error) error {
	c, err := a.Open(ctx)
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	return f(c)
}
