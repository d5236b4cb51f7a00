// Package config reads the settings of a node from flags, the environment and a file. Flags win
// over the environment, which wins over the file. It defines the names and defaults of the
// settings. Package node defines their meaning.
package config

import (
	"cmp"
	"io/fs"
	"log/slog"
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
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/server/node"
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

// Flags adds all settings to f, with their defaults. Their texts are also the table in
// docs/operating/deployment.md.
func Flags(f *pflag.FlagSet) {
	f.String("config", "", "YAML file with settings named as the flags are")
	f.String("data-dir", "almanac-data", "directory for the data of this node alone")
	f.String("listen", "127.0.0.1:7400", "address for clients: almanac.v1 and the etcd v3 API")
	f.String("peer", "127.0.0.1:7401", "address for other nodes")
	f.String("http", "127.0.0.1:7402",
		"address for the dashboard, the API for curl, health checks, metrics and profiles")
	f.Bool("http-api", true,
		"serve the API and the dashboard at --http; with false only health checks, metrics and profiles are there")
	f.String("advertise", "", "address that clients use, if it differs from --listen")
	f.String("advertise-peer", "", "address that other nodes use, if it differs from --peer")
	f.StringSlice("join", nil, "peer addresses of members, or of all nodes that are to form a cluster")
	f.String("peer-transport", "tcp", "what carries messages to other nodes: tcp, grpc or http")
	f.String("locality", "", "where the node is, by up to 4 labels, the outermost first: region=eu,zone=a")
	f.String("memory", "2GiB", "memory that the process should stay within, at least 128MiB; "+
		"in a container, the default is at most three quarters of the container's limit")
	f.String("certs", "", "directory with ca.crt, tls.crt and tls.key: encrypt all connections. Without it, a node "+
		"that other machines reach uses the directory certs in --data-dir")
	f.Bool("insecure", false,
		"take connections without encryption, also from other machines; with --certs, take both kinds")
	f.String("audit", "",
		"file for a line of JSON about each refusal, each login, and each call that manages or administers something")
	span(f, "max-clock-offset", 500*time.Millisecond, "how far a healthy node's wall clock may be off")
	f.Bool("leases", true, "rely on the clock to read without asking other nodes. With false, reads (but local "+
		"ones), writes and batches of events cost a round trip more: for machines that a hypervisor may pause")
	span(f, "down-after", 5*time.Minute,
		"how long a node may be silent before others take over its replicas; the same on all nodes")
	f.String("max-key", "4KiB", "largest key")
	f.String("max-etcd-request", "1.5MiB", "largest etcd request that writes")
	f.String("max-payload", "4MiB", "largest payload of an event, and most that its headers hold together")
	f.String("max-batch", "16MiB", "largest request, and largest batch of events")
	f.Int("max-batch-events", 10_000, "most events in a batch")
	f.Int("max-connections", 10_000,
		"most connections of clients; fewer if the limit of open files (ulimit -n) leaves no room for them")
	span(f, "max-due-ahead", 100*366*24*time.Hour, "how far ahead an event may fall due; the default is 100 years")
	span(f, "timer-resolution", time.Millisecond, "how much later than its time an event may fall due or be tried "+
		"again, 1ms to 1s; coarser costs less if many events fall due one by one")
	f.Int("metrics-groups", 100, "how many groups, those with the most lag, have metrics of their own")
	f.String("log-level", "info", "debug, info, warn or error")
	f.String("log-format", "text", "text or json; the log goes to stderr")
}

// span adds a setting that is a duration.
func span(f *pflag.FlagSet, name string, value time.Duration, usage string) {
	f.Var((*Span)(&value), name, usage)
}

// Load reads the settings. f must have the flags of Flags and must be parsed.
func Load(f *pflag.FlagSet) (*Config, error) { return loadOn(os.DirFS("/"), f) }

// loadOn is Load on a machine whose /proc and /sys are below root.
func loadOn(root fs.FS, f *pflag.FlagSet) (*Config, error) {
	k := koanf.New(".")
	path, _ := f.GetString("config")
	if path = cmp.Or(strings.TrimSpace(path), Getenv("ALMANAC_CONFIG")); path != "" {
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

// prefixed names the source of an error, and keeps its kind and its remedy.
func prefixed(err error, source string) error {
	f := fault.As(err)
	return fault.Wrap(f.Kind, err, "%s", source).WithRemedy("%s", f.Remedy)
}

// Getenv returns the value of a variable. Files of variables add to it what no value is meant to
// have: blanks, the carriage return of a Windows line, and quotes, which Docker keeps.
func Getenv(name string) string { return trimEnvValue(os.Getenv(name)) }

func trimEnvValue(value string) string {
	value = strings.TrimSpace(value)
	for _, quote := range []string{`"`, "'"} {
		if inner, ok := strings.CutPrefix(value, quote); ok && strings.HasSuffix(inner, quote) {
			return strings.TrimSpace(strings.TrimSuffix(inner, quote))
		}
	}
	return value
}

// fromEnv converts a name such as ALMANAC_DATA_DIR to data-dir. An empty variable is as good as
// none.
func fromEnv(key, value string) (string, any) {
	if value = trimEnvValue(value); value == "" {
		return "", nil
	}
	return strings.ReplaceAll(strings.ToLower(strings.TrimPrefix(key, envPrefix)), "_", "-"), value
}

// settings reads typed values. It keeps the first error.
type settings struct {
	k   *koanf.Koanf
	err error
}

func (s *settings) text(name string) string { return strings.TrimSpace(s.k.String(name)) }

func setting[T any](s *settings, name string, parse func(string) (T, error), remedy string) T {
	text := s.text(name)
	v, err := parse(text)
	if err != nil && s.err == nil {
		s.err = fault.New(fault.Invalid, "--%s %q can't be read", name, text).WithRemedy("%s", remedy)
	}
	return v
}

func (s *settings) bytes(name string) int64 {
	v, err := ParseBytes(s.text(name))
	if err != nil && s.err == nil {
		s.err = prefixed(err, "--"+name)
	}
	return v
}

func (s *settings) path(name string) string {
	v, err := datadir.LocalPath(s.text(name))
	if err != nil && s.err == nil {
		s.err = prefixed(err, "--"+name)
	}
	return v
}

func (s *settings) duration(name string) time.Duration {
	return setting(s, name, ParseSpan, "write it like 500ms, 24h or 1d")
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
			Audit:           s.path("audit"),
			MaxClockOffset:  s.duration("max-clock-offset"),
			RoundsOnly:      !setting(s, "leases", strconv.ParseBool, "use true or false"),
			DownAfter:       s.duration("down-after"),
			TimerResolution: s.duration("timer-resolution"),
			MetricsGroups:   setting(s, "metrics-groups", strconv.Atoi, "give a whole number"),
			Limits: node.Limits{
				KeyBytes: int(s.bytes("max-key")), EtcdBytes: int(s.bytes("max-etcd-request")),
				PayloadBytes: int(s.bytes("max-payload")), BatchBytes: int(s.bytes("max-batch")),
				BatchEvents: setting(s, "max-batch-events", strconv.Atoi, "give a whole number"),
				Connections: setting(s, "max-connections", strconv.Atoi, "give a whole number"),
				DueAhead:    s.duration("max-due-ahead"),
			},
		},
	}
	if s.err != nil {
		return nil, s.err
	}
	if err := c.LogLevel.UnmarshalText([]byte(s.text("log-level"))); err != nil {
		return nil, fault.New(fault.Invalid, "--log-level %q",
			s.text("log-level")).WithRemedy("use debug, info, warn or error")
	}
	if c.LogFormat != "text" && c.LogFormat != "json" {
		return nil, fault.New(fault.Invalid, "--log-format %q", c.LogFormat).WithRemedy("use text or json")
	}
	return c, c.Node.Validate()
}

// list reads a setting with several values, from a YAML list or from text with commas.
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
