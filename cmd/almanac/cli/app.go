// Package cli contains the code that the almanac commands share: connecting to the cluster,
// printing results as text or JSON, reporting errors with a suggested remedy, and parsing times,
// durations and sizes.
package cli

import (
	"context"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/server/userinput"
)

// App holds the state that all commands share: the standard streams, the global flags, and the
// function that connects to the cluster.
type App struct {
	In       io.Reader
	Out, Err io.Writer

	Endpoints   []string
	Certs       string // certificate directory; if empty, connections are not encrypted
	Keyspace    string // keyspace in which commands read and write keys
	output      string
	Timeout     time.Duration
	credentials credentials
	timeoutSet  bool // the user passed --request-timeout
	tryingOnce  sync.Once

	// Terminal makes the commands treat stdin and stderr as a terminal. Only tests set it.
	Terminal bool
	// TerminalOut makes [App.Changed] treat stdout as a terminal. Only tests set it.
	TerminalOut bool
	// Dial opens a client. Tests replace it.
	Dial func(ctx context.Context, o client.Options) (*client.Client, error)
}

// Flags adds the global flags to the root command.
func (a *App) Flags(root *cobra.Command) {
	flags := root.PersistentFlags()
	flags.StringSliceVar(&a.Endpoints, "endpoints", defaultEndpoints(),
		"comma-separated node addresses, each as host:port. The port defaults to 7400 (env ALMANAC_ENDPOINTS)")
	flags.StringVar(&a.Certs, "certs", userinput.Getenv("ALMANAC_CERTS"),
		"directory of the TLS certificate files ca.crt, tls.crt and tls.key (env ALMANAC_CERTS)")
	flags.StringVarP(&a.output, "output", "o", "text", "output format: text or json")
	SpanVar(flags, &a.Timeout, "request-timeout", 30*time.Second,
		"maximum time to wait for the response to each request")
	a.credentials.flags(root)
	root.SetFlagErrorFunc(flagError)
	root.PersistentPreRunE = func(cmd *cobra.Command, _ []string) error {
		a.timeoutSet = cmd.Flags().Changed("request-timeout")
		if a.output != "text" && a.output != "json" {
			return Usagef("--output must be text or json, not %q", a.output)
		}
		if a.Timeout <= 0 {
			return Usagef("--request-timeout must be greater than 0")
		}
		var err error
		if a.Certs, err = datadir.LocalPath(a.Certs); err != nil {
			return Usage(fmt.Errorf("--certs: %w", err), "")
		}
		return a.loadCredentials(cmd)
	}
}

func defaultEndpoints() []string {
	if list := userinput.Getenv("ALMANAC_ENDPOINTS"); list != "" {
		return strings.Split(list, ",")
	}
	return []string{client.DefaultEndpoint}
}

// Run executes one command line and returns its exit code.
func (a *App) Run(ctx context.Context, root *cobra.Command, args []string) int {
	a.In, a.Out = &stdinReader{from: a.In, ctx: ctx}, &stdoutWriter{to: a.Out, stop: ctx.Done()}
	if IsTerminal(a.Out) {
		a.Out = &escapingWriter{to: a.Out}
	}
	if IsTerminal(a.Err) {
		a.Err = &escapingWriter{to: a.Err}
	}
	root.SetIn(a.In)
	root.SetOut(a.Out)
	root.SetErr(a.Err)
	root.SetArgs(append([]string{}, args...)) // given nil, cobra would read os.Args
	cmd, err := root.ExecuteContextC(ctx)
	if err != nil {
		a.report(cmd, err, a.JSON() || requestsJSON(args))
	}
	return exitCode(err)
}

// JSON reports whether the user requested JSON output.
func (a *App) JSON() bool { return a.output == "json" }

// requestsJSON reports whether args select JSON output. It is used when the command line cannot be
// parsed, to choose the format of the error.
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

// connectTimeout is how long a command tries to reach a node, unless the user passes
// --request-timeout. It outlasts the time for which a new node listens before it forms a cluster.
const connectTimeout = 4 * time.Second

// reportTrying prints the addresses that have not responded yet. It prints at most once.
func (a *App) reportTrying(addresses []string) {
	a.tryingOnce.Do(func() {
		if a.JSON() {
			a.printJSONMessage(map[string][]string{"trying": addresses})
			return
		}
		fmt.Fprintf(a.Err, "trying %s ...\n", strings.Join(addresses, ", "))
	})
}

func (a *App) reportWarning(message string) {
	if a.JSON() {
		a.printJSONMessage(map[string]string{"warning": message})
		return
	}
	fmt.Fprintf(a.Err, "warning: %s\n", message)
}

// Options returns the client options for connecting to the given endpoints.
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
		Warn:       a.reportWarning,
	}
	// Stop retrying shortly before the timeout, so that the user sees the last failure, which is
	// more informative than "deadline exceeded".
	if a.timeoutSet {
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

// ExtendTimeout returns a context for a slow request. Its timeout is the default request timeout
// plus the given duration. If the user passed --request-timeout, that value applies without
// extension.
func (a *App) ExtendTimeout(ctx context.Context, more time.Duration) (context.Context, context.CancelFunc) {
	if a.timeoutSet {
		more = 0
	}
	return context.WithTimeout(ctx, a.Timeout+more)
}

// With opens a client, calls f with it, and then closes the client.
func (a *App) With(ctx context.Context, f func(*client.Client) error) error {
	c, err := a.Open(ctx)
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	return f(c)
}
