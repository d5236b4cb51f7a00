package config

import (
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/fstest"
	"time"

	"github.com/spf13/pflag"
	"golang.org/x/text/encoding/unicode"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// load reads settings from the text of a file, the environment and flags.
func load(t *testing.T, file string, env map[string]string, args ...string) (*Config, error) {
	t.Helper()
	return loadWith(t, fstest.MapFS{}, file, env, args...)
}

// loadWith is load on a machine with the given /proc and /sys.
func loadWith(t *testing.T, root fstest.MapFS, file string, env map[string]string, args ...string) (*Config, error) {
	t.Helper()
	for name, value := range env {
		t.Setenv(name, value)
	}
	f := pflag.NewFlagSet("start", pflag.ContinueOnError)
	Flags(f)
	if file != "" {
		path := filepath.Join(t.TempDir(), "almanac.yaml")
		if err := os.WriteFile(path, []byte(file), 0o600); err != nil {
			t.Fatal(err)
		}
		args = append(args, "--config", path)
	}
	if err := f.Parse(args); err != nil {
		t.Fatal(err)
	}
	return loadOn(root, f)
}

func TestDefaults(t *testing.T) {
	c, err := load(t, "", nil, "--data-dir", "/d")
	if err != nil {
		t.Fatal(err)
	}
	n := c.Node
	if n.DataDir != "/d" || n.Listen != "127.0.0.1:7400" || n.Peer != "127.0.0.1:7401" || n.HTTP != "127.0.0.1:7402" ||
		n.Memory != 2<<30 || n.Insecure || n.MaxClockOffset != 500*time.Millisecond || len(n.Join) != 0 ||
		c.LogLevel != slog.LevelInfo || c.LogFormat != "text" {
		t.Errorf("%+v", c)
	}
}

// Flags win over the environment, the environment over the file, and the file over the
// defaults. This holds for each setting separately.
func TestPrecedence(t *testing.T) {
	const file = "data-dir: /file\nlisten: 127.0.0.1:1\npeer: 127.0.0.1:1\nmemory: 1GiB\nlog-format: json\n"
	env := map[string]string{
		"ALMANAC_LISTEN": "127.0.0.1:2", "ALMANAC_PEER": "127.0.0.1:2", "ALMANAC_LOG_LEVEL": "debug",
	}
	// A flag wins even if its value is the default.
	c, err := load(t, file, env, "--peer", "127.0.0.1:3", "--log-format", "text")
	if err != nil {
		t.Fatal(err)
	}
	for _, x := range []struct{ what, got, want string }{
		{"flag over all", c.Node.Peer, "127.0.0.1:3"},
		{"default as flag over file", c.LogFormat, "text"},
		{"environment over file", c.Node.Listen, "127.0.0.1:2"},
		{"environment over default", c.LogLevel.String(), "DEBUG"},
		{"file over default", c.Node.DataDir, "/file"},
		{"default", c.Node.HTTP, "127.0.0.1:7402"},
	} {
		if x.got != x.want {
			t.Errorf("%s: %s, not %s", x.what, x.got, x.want)
		}
	}
	if c.Node.Memory != 1<<30 {
		t.Errorf("memory of the file: %d", c.Node.Memory)
	}
}

func TestJoin(t *testing.T) {
	want := []string{"a:1", "b:2"}
	for name, x := range map[string]struct {
		file string
		env  map[string]string
		args []string
	}{
		"flag once":            {args: []string{"--join", "a:1,b:2"}},
		"flag twice":           {args: []string{"--join", "a:1", "--join", "b:2"}},
		"environment":          {env: map[string]string{"ALMANAC_JOIN": "a:1,b:2"}},
		"file, a list":         {file: "join: [a:1, b:2]\n"},
		"file, as flags do it": {file: "join: a:1,b:2\n"},
	} {
		t.Run(name, func(t *testing.T) {
			c, err := load(t, x.file, x.env, append(x.args, "--data-dir", "/d")...)
			if err != nil || !slices.Equal(c.Node.Join, want) {
				t.Errorf("%v, %v", c, err)
			}
		})
	}
}

func TestLocality(t *testing.T) {
	for _, file := range []string{"locality: region=eu,zone=a\n", "locality: [region=eu, zone=a]\n"} {
		if c, err := load(t, file, nil, "--data-dir", "/d"); err != nil || c.Node.Locality != "region=eu,zone=a" {
			t.Errorf("%s gives %+v, %v", file, c, err)
		}
	}
}

func TestTypesInAFile(t *testing.T) {
	c, err := load(t, "data-dir: /d\nmemory: 1000000000\ninsecure: true\nmax-clock-offset: 250ms\n", nil)
	if err != nil || c.Node.Memory != 1e9 || !c.Node.Insecure || c.Node.MaxClockOffset != 250*time.Millisecond {
		t.Errorf("%+v, %v", c, err)
	}
}

func TestLoadRejectsInvalidSettings(t *testing.T) {
	for name, x := range map[string]struct {
		file string
		env  map[string]string
		args []string
		says string
	}{
		"unknown setting":     {file: "data_dir: /d\n", says: `unknown setting "data_dir"`},
		"nested setting":      {file: "log:\n  level: debug\n", says: `unknown setting "log.level"`},
		"a file names a file": {file: "config: other.yaml\n", says: `unknown setting "config"`},
		"no YAML":             {file: "{{{", says: "configuration file"},
		"a tab in a file":     {file: "join:\n\t- a:1\n", says: "line 2 is indented with a tab"},
		"a no-break space":    {file: "listen:\u00a0a:1\npeer: a:2\n", says: "line 1 contains a no-break space"},
		"unmarked UTF-16":     {file: "a\x00:\x00", says: "without a byte order mark"},
		"another encoding":    {file: "data-dir: /für\xfc\n", says: "save the file as UTF-8"},
		"missing file":        {args: []string{"--config", "/nowhere.yaml"}, says: "/nowhere.yaml"},
		"no size":             {args: []string{"--memory", "lots"}, says: "--memory"},
		"no level":            {args: []string{"--log-level", "loud"}, says: "--log-level"},
		"no format":           {args: []string{"--log-format", "xml"}, says: "--log-format"},
		"no duration": {env: map[string]string{"ALMANAC_MAX_CLOCK_OFFSET": "soon"},
			says: "--max-clock-offset"},
		"a duration without unit": {file: "max-clock-offset: 500\n", says: "--max-clock-offset"},
		"no locality":             {args: []string{"--locality", "eu"}, says: `"eu" must have the form KEY=VALUE`},
		"no truth":                {env: map[string]string{"ALMANAC_INSECURE": "perhaps"}, says: "--insecure"},
		"no truth about the API":  {env: map[string]string{"ALMANAC_HTTP_API": "perhaps"}, says: "--http-api"},
	} {
		t.Run(name, func(t *testing.T) {
			args := x.args
			if x.file == "" {
				args = append(args, "--data-dir", "/d")
			}
			_, err := load(t, x.file, x.env, args...)
			f := fault.As(err)
			if f == nil || f.Kind != fault.Invalid || !strings.Contains(f.Error()+"; "+f.Remedy, x.says) {
				t.Fatalf("%v", err)
			}
			if f.Remedy == "" {
				t.Error("no remedy")
			}
		})
	}
}

// The environment may contain variables of other programs with the same prefix.
func TestUnknownEnvironmentIsIgnored(t *testing.T) {
	if _, err := load(t, "", map[string]string{"ALMANAC_ENDPOINTS": "a:1"}, "--data-dir", "/d"); err != nil {
		t.Error(err)
	}
}

// Whitespace, carriage returns and quotes around a setting, as Windows and Docker leave them, do
// not change its value.
func TestLoadTrimsWhitespaceAndQuotes(t *testing.T) {
	const file = "data-dir: /d\nlisten: 127.0.0.1:1\njoin: a:1, b:2\nlocality: region=eu, zone=a\ndown-after: 1d\n" +
		"log-format: JSON\nmemory:\n"
	encoded, err := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(file)
	if err != nil {
		t.Fatal(err)
	}
	env := map[string]string{
		"ALMANAC_DATA_DIR": `"/d"`, "ALMANAC_LISTEN": "127.0.0.1:1\r", "ALMANAC_JOIN": " a:1 , b:2,\r",
		"ALMANAC_LOCALITY":   "'region=eu, zone=a'",
		"ALMANAC_DOWN_AFTER": "1d", "ALMANAC_LOG_FORMAT": "json ", "ALMANAC_MEMORY": "", "ALMANAC_PEER": " ",
		"ALMANAC_INSECURE": "",
	}
	for name, x := range map[string]struct {
		file string
		env  map[string]string
		args []string
	}{
		"file":                      {file: file},
		"file with Windows' ends":   {file: strings.ReplaceAll(file, "\n", "\r\n")},
		"file with byte-order mark": {file: "\ufeff" + file},
		"PowerShell's >":            {file: encoded},
		"variables":                 {env: env},
		"flags": {args: []string{
			"--data-dir", "/d ", "--listen", " 127.0.0.1:1", "--join", "a:1, b:2", "--locality", "region=eu, zone=a",
			"--down-after", "1d", "--log-format", "json",
		}},
	} {
		t.Run(name, func(t *testing.T) {
			c, err := load(t, x.file, x.env, x.args...)
			if err != nil {
				t.Fatal(err)
			}
			n := c.Node
			if n.DataDir != "/d" || n.Listen != "127.0.0.1:1" || n.Peer != "127.0.0.1:7401" ||
				!slices.Equal(n.Join, []string{"a:1", "b:2"}) ||
				n.Locality != "region=eu,zone=a" || n.DownAfter != 24*time.Hour || n.Memory != 2<<30 ||
				n.Insecure || c.LogFormat != "json" {
				t.Errorf("got %+v", c)
			}
		})
	}
}

func TestFileNamedByTheEnvironment(t *testing.T) {
	path := filepath.Join(t.TempDir(), "almanac.yaml")
	if err := os.WriteFile(path, []byte("data-dir: /d\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	if c, err := load(t, "", map[string]string{"ALMANAC_CONFIG": path + "\r"}); err != nil || c.Node.DataDir != "/d" {
		t.Errorf("%+v, %v", c, err)
	}
	if c, err := load(t, "data-dir: /flag\n", nil); err != nil || c.Node.DataDir != "/flag" {
		t.Errorf("a flag names another: %+v, %v", c, err)
	}
}
