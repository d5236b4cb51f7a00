// Package config reads the settings of a node from flags, environment variables and a YAML file.
// Flags override the environment, which overrides the file. This package defines the names and
// defaults of the settings, and package node defines their meaning.
package config

import (
	"cmp"
	"io/fs"
	"log/slog"
	"net/netip"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/knadh/koanf/providers/env/v2"
	"github.com/knadh/koanf/providers/posflag"
	"github.com/knadh/koanf/v2"
	"github.com/spf13/pflag"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/timetext"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/gateway/push"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/server/node"
	"github.com/almanacdb/almanac/internal/server/userinput"
)

// Config has the settings of a node.
type Config struct {
	Node      node.Options
	LogLevel  slog.Level
	LogFormat string
	// Warnings describe settings that are valid but risky. The caller logs them.
	Warnings []string
}

const envPrefix = "ALMANAC_"

// Flags adds all settings to f, with their defaults. The manual's table of node settings is
// generated from these descriptions.
func Flags(f *pflag.FlagSet) {
	f.String("config", "", "YAML configuration file. Its keys are the flag names, without the leading dashes")
	f.String("data-dir", "almanac-data", "directory for this node's data. Nodes cannot share a directory")
	f.String("listen", "127.0.0.1:7400", "listen address for gRPC clients (Almanac's API and the etcd v3 API)")
	f.String("peer", "127.0.0.1:7401", "listen address for traffic from other nodes")
	f.String("http", "127.0.0.1:7402",
		"listen address for the HTTP API, dashboard, health checks, metrics and profiles")
	f.Bool("http-api", true,
		"serve the HTTP API, the dashboard and etcd's JSON gateway. If false, the HTTP address serves only health "+
			"checks, metrics and profiles")
	f.String("advertise", "", "address at which clients reach this node, if it differs from --listen")
	f.String("advertise-peer", "", "address at which other nodes reach this node, if it differs from --peer")
	f.StringSlice("join", nil, "comma-separated peer addresses (see --peer) of nodes in the cluster to join. For a "+
		"new cluster, list all of its nodes. dns:NAME:PORT or dns://SERVER:PORT/NAME:PORT finds them by DNS")
	f.Bool("for-restore", false, "make a new cluster reject applications and backups as unavailable until a restore "+
		"has ended. The flag has no effect on a cluster that already exists")
	f.String("peer-transport", "tcp", "transport for messages to other nodes: tcp, grpc or http")
	f.String("locality", "",
		"location of the node, such as region=eu,zone=a. List up to 4 labels, from broadest to narrowest")
	f.String("memory", "2GiB", "memory budget of the process, at least 128MiB. In a container, the default is at "+
		"most three quarters of the container's memory limit")
	f.String("certs", "",
		"directory of the TLS certificate files ca.crt, tls.crt and tls.key. Setting it enables TLS on all connections")
	f.Bool("insecure", false,
		"accept unencrypted connections, even from other machines. With --certs, the node accepts both TLS and "+
			"unencrypted connections")
	f.String("audit", "",
		"file for the audit log, in JSON lines. It records logins, denied requests, and requests that need the "+
			"\"manage\" or \"admin\" permission")
	span(f, "max-clock-offset", 500*time.Millisecond,
		"largest difference between a node's wall clock and the cluster's time that counts as healthy")
	f.String("leases", "chains", "which ranges trust the clock to serve reads without contacting other nodes: "+
		"chains, true (all) or false (none). Those ranges can serve stale reads after a hypervisor has paused the "+
		"machine")
	f.Lookup("leases").NoOptDefVal = "true"
	span(f, "down-after", 5*time.Minute,
		"how long a node may be unreachable before the cluster rebuilds its replicas on other nodes. Use the same "+
			"value on all nodes")
	f.String("max-key", "4KiB", "maximum size of a key")
	f.String("max-etcd-request", "1.5MiB", "maximum size of an etcd write request")
	f.String("max-payload", "4MiB", "maximum size of an event's payload. The same limit applies separately to the "+
		"total size of the event's headers")
	f.String("max-batch", "16MiB", "maximum size of a request or of a batch of events")
	f.Int("max-batch-events", 10_000, "maximum number of events in a batch")
	f.Int("max-connections", 10_000,
		"maximum number of client connections. The node lowers this value if the open file limit (ulimit -n) is "+
			"too low")
	span(f, "max-due-ahead", 100*366*24*time.Hour,
		"how far in the future an event may be scheduled; the default is 100 years")
	span(f, "timer-resolution", time.Millisecond, "granularity of event and retry timers, from 1ms to 1s. A coarser "+
		"value reduces timer overhead, but can delay each event by up to this duration")
	f.String("cronos-node-id", "",
		"name of this node in CronosDB's API, such as node1; among several nodes, the default is its client address")
	f.Int("metrics-groups", 100,
		"maximum number of consumer groups that get their own metrics. The groups with the highest lag are chosen")
	f.String("push-allow", "",
		"comma-separated networks, such as 10.0.0.0/8, to which consumer groups may push events "+
			"although the address is private or the URL uses plain HTTP. A node that listens only on loopback also "+
			"allows loopback")
	f.String("otlp-endpoint", "",
		"base URL of an OpenTelemetry collector, such as http://localhost:4318. Setting it turns tracing on")
	f.Float64("trace-sample", 0.001, "probability, from 0 to 1, of tracing a request that carries no trace context")
	f.Bool("otlp-metrics", false, "also export the metrics to the collector at --otlp-endpoint")
	span(f, "slow-request", time.Second, "log each request that takes longer than this; 0 turns that log off")
	f.String("log-level", "info", "minimum level of log messages: debug, info, warn or error")
	f.String("log-format", "text", "format of the log on stderr: text or json")
}

// span registers a flag whose value is a duration in one of the formats of timetext.ParseSpan.
func span(f *pflag.FlagSet, name string, value time.Duration, usage string) {
	f.Var((*userinput.Span)(&value), name, usage)
}

// Load reads and validates the settings. f must have been set up by Flags and parsed.
func Load(f *pflag.FlagSet) (*Config, error) { return loadOn(os.DirFS("/"), f) }

// loadOn implements Load. It reads /proc and /sys from the given file system, so that tests can
// substitute their own files.
func loadOn(root fs.FS, f *pflag.FlagSet) (*Config, error) {
	k := koanf.New(".")
	path, _ := f.GetString("config")
	if path = cmp.Or(strings.TrimSpace(path), userinput.Getenv("ALMANAC_CONFIG")); path != "" {
		values, err := readFile(path, f)
		if err != nil {
			return nil, prefixed(err, "configuration file "+path)
		}
		for name, value := range values {
			if err := k.Set(name, value); err != nil {
				return nil, fault.Wrap(fault.Invalid, err, "configuration file %s", path)
			}
		}
	}
	if err := k.Load(env.Provider(".", env.Opt{Prefix: envPrefix, TransformFunc: fromEnv}), nil); err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "environment")
	}
	explicitMemory := k.Exists("memory") || f.Changed("memory")
	if err := k.Load(posflag.Provider(f, ".", k), nil); err != nil {
		return nil, fault.Wrap(fault.Invalid, err, "flags")
	}
	c, err := build(k)
	if err != nil {
		return nil, err
	}
	c.fitMemory(cgroupMemoryLimit(root), explicitMemory)
	return c, nil
}

// prefixed prepends the name of a setting or file to an error's message. It preserves the error's
// kind and remedy.
func prefixed(err error, source string) error {
	f := fault.As(err)
	return fault.Wrap(f.Kind, err, "%s", source).WithRemedy("%s", f.Remedy)
}

// fromEnv converts a variable name such as ALMANAC_DATA_DIR to the setting name data-dir. An empty
// variable is treated as unset.
func fromEnv(key, value string) (string, any) {
	if value = userinput.TrimEnvValue(value); value == "" {
		return "", nil
	}
	return strings.ReplaceAll(strings.ToLower(strings.TrimPrefix(key, envPrefix)), "_", "-"), value
}

// settings reads typed values from the merged configuration, and records the first error.
type settings struct {
	k   *koanf.Koanf
	err error
}

func (s *settings) text(name string) string { return strings.TrimSpace(s.k.String(name)) }

func setting[T any](s *settings, name string, parse func(string) (T, error), remedy string) T {
	text := s.text(name)
	v, err := parse(text)
	if err != nil && s.err == nil {
		s.err = fault.New(fault.Invalid, "invalid value for --%s: %q", name, text).WithRemedy("%s", remedy)
	}
	return v
}

func (s *settings) bytes(name string) int64 {
	v, err := userinput.ParseBytes(s.text(name))
	if err != nil && s.err == nil {
		s.err = prefixed(err, "--"+name)
	}
	return v
}

func (s *settings) networks(name string, texts []string) (networks []netip.Prefix) {
	for _, text := range texts {
		network, err := push.ParseNetwork(text)
		if err != nil && s.err == nil {
			s.err = fault.New(fault.Invalid, "invalid network in --%s: %q", name, text).
				WithRemedy("use CIDR notation or single addresses, such as 10.0.0.0/8,192.168.1.5")
		}
		networks = append(networks, network)
	}
	return networks
}

func (s *settings) path(name string) string {
	v, err := datadir.LocalPath(s.text(name))
	if err != nil && s.err == nil {
		s.err = prefixed(err, "--"+name)
	}
	return v
}

func (s *settings) duration(name string) time.Duration {
	return setting(s, name, timetext.ParseSpan, "use a duration such as 500ms, 24h or 1d")
}

func (s *settings) probability(name string) float64 {
	return setting(s, name, func(text string) (float64, error) { return strconv.ParseFloat(text, 64) },
		"use a probability from 0 to 1, such as 0.01")
}

func build(k *koanf.Koanf) (*Config, error) {
	s := &settings{k: k}
	c := &Config{
		LogFormat: strings.ToLower(s.text("log-format")),
		Node: node.Options{
			DataDir: s.path("data-dir"), Listen: s.text("listen"), Peer: s.text("peer"), HTTP: s.text("http"),
			Advertise: s.text("advertise"), AdvertisePeer: s.text("advertise-peer"), Join: list(k, "join"),
			HTTPAPI:         setting(s, "http-api", strconv.ParseBool, "use true or false"),
			PeerTransport:   transport.Carrier(s.text("peer-transport")),
			Locality:        base.Locality(strings.Join(list(k, "locality"), ",")),
			Memory:          s.bytes("memory"),
			Certs:           s.path("certs"),
			Insecure:        setting(s, "insecure", strconv.ParseBool, "use true or false"),
			ForRestore:      setting(s, "for-restore", strconv.ParseBool, "use true or false"),
			Audit:           s.path("audit"),
			PushAllow:       s.networks("push-allow", list(k, "push-allow")),
			MaxClockOffset:  s.duration("max-clock-offset"),
			Leases:          setting(s, "leases", node.ParseLeases, "use chains, true or false"),
			DownAfter:       s.duration("down-after"),
			TimerResolution: s.duration("timer-resolution"),
			CronosNodeID:    s.text("cronos-node-id"),
			MetricsGroups:   setting(s, "metrics-groups", strconv.Atoi, "use an integer"),
			OTLPEndpoint:    s.text("otlp-endpoint"),
			OTLPMetrics:     setting(s, "otlp-metrics", strconv.ParseBool, "use true or false"),
			TraceSample:     s.probability("trace-sample"),
			SlowRequest:     s.duration("slow-request"),
			Limits: node.Limits{
				KeyBytes: int(s.bytes("max-key")), EtcdBytes: int(s.bytes("max-etcd-request")),
				PayloadBytes: int(s.bytes("max-payload")), BatchBytes: int(s.bytes("max-batch")),
				BatchEvents:      setting(s, "max-batch-events", strconv.Atoi, "use an integer"),
				Connections:      setting(s, "max-connections", strconv.Atoi, "use an integer"),
				MaxScheduleAhead: s.duration("max-due-ahead"),
			},
		},
	}
	if s.err != nil {
		return nil, s.err
	}
	if err := c.LogLevel.UnmarshalText([]byte(s.text("log-level"))); err != nil {
		return nil, fault.New(fault.Invalid, "invalid value for --log-level: %q",
			s.text("log-level")).WithRemedy("use debug, info, warn or error")
	}
	if c.LogFormat != "text" && c.LogFormat != "json" {
		return nil, fault.New(fault.Invalid, "invalid value for --log-format: %q",
			c.LogFormat).WithRemedy("use text or json")
	}
	return c, c.Node.Validate()
}

// list reads a multi-valued setting, given as a YAML list or as comma-separated text.
func list(k *koanf.Koanf, name string) (values []string) {
	given := k.Strings(name)
	if s, ok := k.Get(name).(string); ok {
		given = strings.Split(s, ",")
	}
	for _, v := range given {
		if v = strings.TrimSpace(v); v != "" {
			values = append(values, v)
		}
	}
	return values
}
