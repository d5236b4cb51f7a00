package config

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
)

func wantInvalid(t *testing.T, input string, err error, text string) {
	t.Helper()
	if f := fault.As(err); f == nil || f.Kind != fault.Invalid || f.Remedy == "" || !strings.Contains(f.Error(), text) {
		t.Errorf("%q: error %v, want %q and a remedy", input, err, text)
	}
}

func TestLoadAcceptsOneYAMLDocument(t *testing.T) {
	for _, file := range []string{
		"---\ndata-dir: /d\n", "data-dir: /d\n---\n# end\n", "---\n# header\n---\ndata-dir: /d\n...\n",
		"certs: &dir /d\ndata-dir: *dir\n", "<<: {data-dir: /d}\naudit: ~\n",
	} {
		if c, err := load(t, file, nil); err != nil || c.Node.DataDir != "/d" || c.Node.Audit != "" {
			t.Errorf("%q: %+v, %v", file, c, err)
		}
	}
}

func TestLoadRejectsAmbiguousYAML(t *testing.T) {
	for file, want := range map[string]string{
		"log-level: info\n---\nmax-key: 1KiB\n": "line 2 starts a second YAML document",
		"log-level: info\n---\n{{{\n":           "yaml:",
		"data-dir: /a\ndata-dir: /b\n":          "already defined",
		"data-dir: [a, b]\n":                    "data-dir must be a single value",
		"data-dir: {{ dir }}\n":                 "data-dir must be a single value",
		"join:\n- a: 7401\n":                    "each item of join",
		"audit: true\n":                         "audit must be a path",
		"data-dir=/d\n":                         "NAME: VALUE",
	} {
		_, err := load(t, file, nil)
		wantInvalid(t, file, err, want)
	}
}

func TestLoadReadsYAMLScalarsAsWritten(t *testing.T) {
	t.Chdir(t.TempDir())
	for _, dir := range []string{"007", "1.10", "0x10", "1e3", "1_000", "2026-12-26", "7"} {
		if c, err := load(t, "data-dir: "+dir+"\n", nil); err != nil || c.Node.DataDir != dir {
			t.Errorf("data-dir: %s gives %+v, %v", dir, c, err)
		}
	}
	for text, want := range map[string]int{"0100": 100, "10_000": 10_000, "1e3": 1000} {
		if c, err := load(t, "max-connections: "+text+"\n", nil); err != nil || c.Node.Limits.Connections != want {
			t.Errorf("max-connections: %s gives %+v, %v", text, c, err)
		}
	}
}

// Earlier releases read 007 as 7, and kept the node's data there.
func TestLoadDoesNotAbandonMisreadDataDir(t *testing.T) {
	t.Chdir(t.TempDir())
	if err := os.Mkdir("7", 0o700); err != nil {
		t.Fatal(err)
	}
	_, err := load(t, "data-dir: 007\n", nil)
	wantInvalid(t, "007", err, `but "7" does`)
	for _, dir := range []string{"7", "007"} {
		if c, err := load(t, `data-dir: "`+dir+`"`, nil); err != nil || c.Node.DataDir != dir {
			t.Errorf("the quoted path %s gives %+v, %v", dir, c, err)
		}
	}
}

func TestLoadChecksPathSettings(t *testing.T) {
	t.Chdir(t.TempDir())
	home := t.TempDir()
	t.Setenv("HOME", home)
	for _, name := range pathSettings {
		for _, path := range []string{"$HOME/x", "${STATE}/x", "%APPDATA%/x", "keeper@host:/srv", "s3://bucket/x"} {
			_, err := load(t, name+": '"+path+"'\n", nil)
			wantInvalid(t, path, err, "--"+name)
			_, err = load(t, "", nil, "--"+name, path)
			wantInvalid(t, path, err, "--"+name)
		}
	}
	if err := os.WriteFile(filepath.Join(home, "c.yaml"), []byte("data-dir: ~/d\ncerts: ~/c\n"), 0o600); err != nil {
		t.Fatal(err)
	}
	c, err := load(t, "", map[string]string{"ALMANAC_AUDIT": "~/a"}, "--config=~/c.yaml")
	if err != nil {
		t.Fatal(err)
	}
	if n := c.Node; n.DataDir != home+"/d" || n.Certs != home+"/c" || n.Audit != home+"/a" {
		t.Errorf("%+v", n)
	}
}
