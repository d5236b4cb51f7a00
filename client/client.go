// Package client is the Go client for Almanac. It reads and writes keys, runs tasks and workflows,
// publishes and consumes events, and administers the cluster. A program opens one [Client]:
//
//	c, err := client.Open(ctx, client.Options{Endpoints: []string{"127.0.0.1:7400"}})
//
// # Keys
//
// [KV] reads, writes and watches keys. Each write returns its revision, at which [At] can read the
// key later:
//
//	revision, err := c.KV.Put(ctx, []byte("orders/17"), []byte("open"))
//	order, err := c.KV.Get(ctx, []byte("orders/17"))
//
// [Client.Update] runs a transaction, which can change keys and enqueue or cancel jobs atomically.
//
// # Tasks
//
// A [Task] is a function that runs in the background, and is retried if it fails. Each call of it
// is a job. Producers and workers share the task's declaration:
//
//	var shop = client.NewQueue("shop", client.QueueOptions{})
//	var welcome = client.NewTask[int, string](shop, "welcome", client.TaskOptions{Attempts: 10})
//
//	handle, err := welcome.Enqueue(ctx, c, 17)
//	err = c.Serve(ctx, client.ServeOptions{Concurrency: 20}, welcome.Handler(sendWelcome))
//
// # Workflows
//
// A [Workflow] is enqueued and served like a task, but it can wait for months, and it continues
// after a crash. Its function does its work in [RunStep], which stores each result. It waits with
// [Flow.Sleep], or with [Receive] for a signal from [Handle.SendSignal]:
//
//	var order = client.NewWorkflow[int, bool](shop, "order", client.TaskOptions{})
//
//	func runOrder(flow *client.Flow, id int) (bool, error) {
//		if _, err := client.RunStep(flow, "reserve", reserve); err != nil {
//			return false, err
//		}
//		_, paid, err := client.Receive[any](flow, 24*time.Hour, "paid")
//		return paid, err
//	}
//
// # Events
//
// To deliver each event to several consumer groups, use [Events.Publish] and [Events.Work].
//
// # Conventions
//
// A Client and its services are safe for concurrent use by multiple goroutines. A failed call to
// the cluster returns an *Error. The caller owns the slices in every result, and may reuse a slice
// argument once the call has returned. The exceptions are [Publisher.Publish] and [Task.Using].
//
// # Retries
//
// The client retries calls after transient failures, with exponential backoff and jitter, and fails
// over to another node if necessary. Retries of writes are idempotent: each write carries a request
// ID, by which the cluster detects an earlier attempt. A write therefore takes effect at most once,
// even if a node crashes before it responds. Administrative changes, such as those to topics or to
// the cluster, have no request ID. The client retries them only if it is certain that the failed
// attempt had no effect. If a write may or may not have taken effect, its error has
// [ReasonUnknownOutcome].
//
// If the caller's deadline expires, errors.Is(err, context.DeadlineExceeded) is true, whether the
// client, gRPC or a server noticed the expiry first.
//
// # Routing
//
// Any node accepts any call. Shortly after its first call, the client fetches the routing table,
// and from then on sends each call directly to the leader of its range, if it can connect to that
// node. With chain replication, it balances reads over all nodes of the chain.
//
// Reads are hedged: if a node does not respond within 250 ms, the client also sends the read to a
// second node and uses the first response. It hedges at most 2 % of the reads to a node that is
// merely slow, and avoids an unresponsive node until that responds again.
//
// # Overload
//
// The client limits its calls in flight by the delay that they see. Further calls wait in order. If
// too little of its time remains, such a call fails with [ReasonDeadline], and has not been sent.
package client

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/client/internal/results"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/client/internal/transport"
)

// DefaultEndpoint is the default client address of a node, 127.0.0.1:7400.
const DefaultEndpoint = transport.DefaultEndpoint

// Options configures how a client connects to a cluster.
type Options struct {
	// Endpoints lists the client addresses of one or more nodes, in any order. Each address has the
	// form host:port, and the port defaults to 7400. A leading http:// and a trailing slash are
	// ignored. If the list is empty, the client uses DefaultEndpoint. Calls fail if the endpoints
	// belong to different clusters.
	//
	// The client connects directly, and ignores environment variables such as HTTPS_PROXY. To use a
	// proxy, set grpc.WithContextDialer in DialOptions.
	Endpoints []string
	// Timeout limits a call whose context has no deadline. 0 means 30 s, and a negative value
	// means no limit. It does not apply to subscriptions.
	Timeout time.Duration
	// RetryFor limits how long the client retries a call. A negative value disables retries. If it
	// is 0, the limit is 10 s, but calls inside [Client.Update] are retried until the context ends.
	RetryFor time.Duration
	// ConnectFor limits how long a call tries to connect to a node. If it is 0, the limit is
	// RetryFor, or 10 s if retries are disabled.
	ConnectFor time.Duration
	// Trying is an optional callback that reports connection trouble. The client calls it when it
	// has been unable to connect to any node for half a second, at most once per outage. It
	// receives the addresses that the client is dialing, and must not block.
	Trying func(addresses []string)
	// Warn receives each warning once, such as that a keyspace exists with other settings than
	// those requested. By default, the client writes them to Logger.
	// A step that a suspension has skipped is reported once per attempt.
	Warn func(message string)
	// Logger receives each failed attempt of a job, with its task, ID and step. If it is nil, the
	// client uses [slog.Default].
	Logger *slog.Logger
	// Certs is a directory with the certificates for TLS. It must contain the cluster's CA
	// certificate, ca.crt. For mutual TLS, it must also contain the client's certificate and key,
	// tls.crt and tls.key. The command "almanac cert user" creates these files.
	Certs string
	// Token is an API token that authenticates the calls: see [Access.CreateToken]. The client
	// sends the token only over TLS or to nodes on this machine. Insecure lifts that restriction.
	Token string
	// User and Password are an alternative to Token. The client logs in with them, and renews the
	// login before it expires.
	User, Password string
	// Insecure allows the client to send Token or Password over unencrypted connections.
	Insecure bool
	// DialOptions are extra gRPC options for every connection. They are applied after the client's
	// own options, and so can override those.
	DialOptions []grpc.DialOption

	pause func(attempt int) time.Duration // returns the backoff delay; tests replace it
}

// Client talks to one cluster. Close it after use.
type Client struct {
	KV          *KV
	Events      *Events
	Cluster     *Cluster
	Keyspaces   *Keyspaces
	Groups      *Groups
	Schedules   *Schedules
	DeadLetters *DeadLetters
	Jobs        *Jobs
	Records     *Records
	Access      *Access
	Backups     *Backups

	pool    *transport.Pool
	results *results.Poller
	queues  sync.Map // the names of the queues that Queue.ensure has handled

	recordRequests steps.Requests

	onWarning func(message string) // may be nil
	log       *slog.Logger         // may be nil
	warned    sync.Map             // the causes of the warnings so far

	starvationWarned atomic.Pointer[time.Time]
}

// Open returns a client. It does not connect yet, so nodes may start later.
func Open(ctx context.Context, opts Options) (*Client, error) {
	if err := ctx.Err(); err != nil {
		return nil, rpcerr.FromContext(err)
	}
	pool, err := transport.Open(transport.Options{
		Endpoints: opts.Endpoints, DialOptions: opts.DialOptions, Trying: opts.Trying,
		Timeout: opts.Timeout, RetryFor: opts.RetryFor, ConnectFor: opts.ConnectFor, Pause: opts.pause,
		Certs: opts.Certs, Token: opts.Token, User: opts.User, Password: opts.Password, Insecure: opts.Insecure,
	})
	if err != nil {
		return nil, err
	}
	c := &Client{pool: pool, onWarning: opts.Warn, log: opts.Logger}
	c.KV, c.Events, c.Cluster, c.Keyspaces = &KV{c: c}, &Events{c: c}, &Cluster{c: c}, &Keyspaces{c: c}
	c.Groups, c.DeadLetters, c.Schedules = &Groups{c: c}, &DeadLetters{c: c}, &Schedules{c: c}
	c.Jobs = &Jobs{c: c}
	c.Records = &Records{c: c}
	c.results = results.NewPoller(c.pollResults)
	c.Access, c.Backups = &Access{c: c}, &Backups{c: c}
	return c, nil
}

// Close closes all connections. Calls in flight fail, and writes in flight have an unknown outcome.
// The caller should close its subscriptions first.
func (c *Client) Close() error { return c.pool.Close() }

// Conn returns a gRPC connection for calling the nodes' other APIs, such as etcd's, with the
// client's credentials. Its calls are not retried, and return plain gRPC errors. After a unary call
// has timed out or failed with the code Unavailable, later calls go to another node.
func (c *Client) Conn() grpc.ClientConnInterface { return c.pool.Conn() }
