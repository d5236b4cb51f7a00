// Command driver runs the programs of the shared scenarios with the Go client. The README of the
// parent package describes them.
package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net"
	"os"
	"os/signal"
	"path/filepath"
	"syscall"
	"time"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/clients/program"
)

type settings struct {
	Name           string
	Endpoints      []string
	Nodes          []string
	User, Password string
	CA             string
	CrashAt        string
	TimeoutMS      int
	Effects        string
	Deploy         program.Deploy
	Attempts       uint32
}

type driver struct {
	settings
	c *client.Client
}

// A program's context ends at SIGTERM.
var programs = map[string]func(*driver, context.Context) error{
	"writes":              (*driver).writes,
	"transfers":           (*driver).transfers,
	"mirror":              (*driver).mirror,
	"work":                (*driver).work,
	"work-in-transaction": (*driver).workInTransaction,
	"workflow":            (*driver).workflow,
	"serve":               (*driver).serve,
	"enqueue":             (*driver).enqueue,
	"priorities":          (*driver).priorities,
	"interpret":           (*driver).interpret,
}

func main() {
	if err := run(os.Args[1:]); err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

func run(args []string) (err error) {
	if len(args) != 2 || programs[args[0]] == nil {
		return fmt.Errorf("the arguments must be a program and its settings, not %q", args)
	}
	d := &driver{settings: settings{TimeoutMS: 60_000, Attempts: 5}}
	if err := json.Unmarshal([]byte(args[1]), &d.settings); err != nil {
		return err
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	d.c, err = client.Open(ctx, d.options())
	if err != nil {
		return err
	}
	defer d.c.Close()
	return programs[args[0]](d, ctx)
}

func (s *settings) options() client.Options {
	// The client discovers the nodes' own addresses, so only its dialer can keep it behind proxies.
	proxies := make(map[string]string)
	for i, node := range s.Nodes {
		proxies[node] = s.Endpoints[i]
	}
	dial := func(ctx context.Context, node string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "tcp", cmp.Or(proxies[node], node))
	}
	timeout := time.Duration(s.TimeoutMS) * time.Millisecond
	o := client.Options{
		Endpoints: s.Nodes, User: s.User, Password: s.Password, Timeout: timeout, RetryFor: timeout,
		DialOptions: []grpc.DialOption{grpc.WithContextDialer(dial)},
	}
	if s.CA != "" {
		o.Certs = filepath.Dir(s.CA)
	}
	return o
}
