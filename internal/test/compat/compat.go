// Package compat extracts the public interface of an almanac binary: the commands, flags, exit
// codes and response fields of its command line and HTTP API. Tests use it to check that the
// current version is backward compatible with the last release, apart from the breaks that the
// changelog names.
package compat

import (
	"bytes"
	"context"
	_ "embed" // for session
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
)

// Program runs almanac with the given arguments until it exits or ctx ends. It returns the standard
// output, the standard error and the exit code.
type Program func(ctx context.Context, args ...string) (out, errOut string, exit int)

// Binary returns a Program that runs the executable at path.
func Binary(path string) Program {
	return func(ctx context.Context, args ...string) (string, string, int) {
		var out, errOut bytes.Buffer
		cmd := exec.CommandContext(ctx, path, args...)
		cmd.Stdout, cmd.Stderr = &out, &errOut
		cmd.SysProcAttr = localcluster.Attributes() // stop the node even if the test process dies
		cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGTERM) }
		if err := cmd.Run(); cmd.ProcessState == nil {
			return "", err.Error(), -1
		}
		return out.String(), errOut.String(), cmd.ProcessState.ExitCode()
	}
}

// List describes a program's interface, with one line per command or request. A line consists of a
// name, a tab, and sorted, space-separated words for the flags, exit codes or fields.
type List []string

func (l *List) add(name string, words map[string]bool) {
	*l = append(*l, name+"\t"+strings.Join(slices.Sorted(maps.Keys(words)), " "))
}

// Missing describes the lines and words that are in before but missing from the receiver. Additions
// are ignored, because they do not break compatibility.
func (now List) Missing(before List) (missing []string) {
	has := make(map[string][]string)
	for _, line := range now {
		name, words, _ := strings.Cut(line, "\t")
		has[name] = strings.Fields(words)
	}
	for _, line := range before {
		name, words, _ := strings.Cut(line, "\t")
		there, ok := has[name]
		if !ok {
			missing = append(missing, name)
			continue
		}
		gone := slices.DeleteFunc(strings.Fields(words), func(word string) bool { return slices.Contains(there, word) })
		if len(gone) > 0 {
			missing = append(missing, fmt.Sprintf("%s: %s (now: %s)",
				name, strings.Join(gone, " "), strings.Join(there, " ")))
		}
	}
	return missing
}

var (
	subcommands = regexp.MustCompile(`(?ms)^(?:Available Commands|Commands [^\n]*):\n(.*?)\n\n`)
	usage       = regexp.MustCompile(`(?m)^Usage:\n  almanac (.*)$`)
	flag        = regexp.MustCompile(
		`(?m)^ +(?:-(\w), )?--([a-z-]+)(?:\[=true\|false\]| (\S+))?   .*?(?:\(default ([^()]*)\))?$`)
)

// Commands lists a command and all its subcommands, with the arguments and flags that their help
// pages show.
func Commands(ctx context.Context, p Program, command ...string) (l List) {
	help, _, _ := p(ctx, append(command, "--help")...)
	words := make(map[string]bool)
	if m := usage.FindStringSubmatch(help); m != nil {
		for _, word := range strings.Fields(m[1])[len(command):] {
			if strings.HasPrefix(strings.Trim(word, "["), "--") || word == "[flags]" {
				break
			}
			optional := strings.HasPrefix(word, "[")
			words[fmt.Sprintf("argument-%d-optional=%t", len(words)+1, optional)] = true
		}
	}
	own, _, _ := strings.Cut(help, "\nGlobal Flags:\n") // global flags are listed with the parent command
	for _, m := range flag.FindAllStringSubmatch(own, -1) {
		short, name, kind, value := m[1], m[2], m[3], strings.ReplaceAll(m[4], " ", "")
		if kind == "size" {
			kind = "uint" // a size flag also accepts plain numbers, so it is compatible with uint
		}
		words[fmt.Sprintf("--%s=%s(%s)", name, kind, value)] = true
		if short != "" {
			words["-"+short+"=--"+name] = true
		}
	}
	l.add(strings.Join(append([]string{"almanac"}, command...), " "), words)
	for _, m := range subcommands.FindAllStringSubmatch(help, -1) {
		for line := range strings.Lines(m[1]) {
			if name := strings.Fields(line)[0]; name != "help" && name != "completion" {
				l = append(l, Commands(ctx, p, append(slices.Clone(command), name)...)...)
			}
		}
	}
	return l
}

//go:embed session.txt
var session string

// RunSession runs the script session.txt, which uses every command of the last release. It lists
// the exit codes, the error reasons, and the names and types of the JSON fields that result. The
// program commands runs the command lines, and the program node runs the nodes, with their data in
// dir.
func RunSession(ctx context.Context, commands, node Program, dir string) (l List, err error) {
	cluster, err := localcluster.New(localcluster.Options{Dir: dir, Nodes: 1})
	if err != nil {
		return nil, err
	}
	first := cluster.Nodes[0]
	ctx, stop := context.WithCancel(ctx)
	var nodes sync.WaitGroup
	defer nodes.Wait()
	defer stop()
	start := func(n *localcluster.Node, probe string) error {
		_, args := n.Command()
		nodes.Go(func() { node(ctx, args...) })
		for {
			words := make(map[string]bool)
			err := request(ctx, "GET", "http://"+n.HTTP+probe, "", words) // fails until the node listens
			if words["status=200"] {
				return nil
			}
			select {
			case <-time.After(20 * time.Millisecond):
			case <-ctx.Done():
				return fmt.Errorf("node %d is not ready: %w", n.Index, err)
			}
		}
	}
	// The session expects the first node to have caught up, which it does only after it is ready.
	if err := start(first, "/readyz?caught-up"); err != nil {
		return nil, err
	}
	second, err := cluster.Add()
	if err != nil {
		return nil, err
	}
	files := filepath.Join(dir, "files")
	addresses := strings.NewReplacer("FIRST-PEER", first.Peer, "FIRST", first.Address, "SECOND", second.Address,
		"FILES", files)
	for line := range strings.Lines(session) {
		line = strings.TrimSpace(line)
		words := make(map[string]bool)
		method, rest, _ := strings.Cut(line, " ")
		switch {
		case line == "" || method == "#":
			continue
		case method == "start":
			if err := start(second, "/readyz"); err != nil {
				return nil, err
			}
		case method == "write":
			name, text, _ := strings.Cut(rest, " ")
			text = strings.ReplaceAll(text, "; ", "\n") + "\n"
			if err := errors.Join(os.MkdirAll(files, 0o700),
				os.WriteFile(filepath.Join(files, name), []byte(text), 0o600)); err != nil {
				return nil, err
			}
		case method == strings.ToUpper(method):
			path, body, _ := strings.Cut(rest, " ")
			if err := request(ctx, method, "http://"+first.HTTP+path, body, words); err != nil {
				return nil, err
			}
		default:
			args := strings.Fields(addresses.Replace(line))
			if !slices.Contains(args, "--endpoints") {
				args = append(args, "--endpoints", first.Address)
			}
			out, errOut, exit := commands(ctx, append(args, "--output", "json")...)
			words[fmt.Sprintf("exit=%d", exit)] = true
			addFields(out, words)
			addFields(errOut, words)
		}
		l.add(line, words)
	}
	return l, ctx.Err()
}

func request(ctx context.Context, method, url, body string, words map[string]bool) error {
	r, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		return err
	}
	if strings.HasPrefix(body, "{") {
		r.Header.Set("Content-Type", "application/json")
	}
	response, err := http.DefaultClient.Do(r)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	responseBody, err := io.ReadAll(response.Body)
	words[fmt.Sprintf("status=%d", response.StatusCode)] = true
	for name := range response.Header {
		if strings.HasPrefix(name, "Almanac-") {
			words[name] = true
		}
	}
	// The overview omits measurements that are zero, so its fields vary. The protobuf check covers
	// them.
	if !strings.HasSuffix(url, "/v1/overview") {
		addFields(string(responseBody), words)
	}
	return err
}

// addFields parses text as one JSON object per line. It adds the names and types of their fields to
// words, and also the reason of each error.
func addFields(text string, words map[string]bool) {
	for line := range strings.Lines(text) {
		var object map[string]any
		if json.Unmarshal([]byte(line), &object) == nil {
			addValue("", object, words)
		}
		if reason, failed := object["reason"].(string); failed && object["error"] != nil {
			words["reason="+reason] = true
		}
	}
}

func addValue(name string, value any, words map[string]bool) {
	switch v := value.(type) {
	case map[string]any:
		for field, value := range v {
			addValue(strings.TrimPrefix(name+"."+field, "."), value, words)
		}
	case []any:
		words[name+":list"] = true
		for _, value := range v {
			if _, ok := value.(map[string]any); ok {
				addValue(name, value, words)
			}
		}
	case float64, nil: // null is used for an ID that is not known yet
		words[name+":number"] = true
	default:
		words[fmt.Sprintf("%s:%T", name, v)] = true
	}
}

// Read reads a list from a file.
func Read(path string) (List, error) {
	text, err := os.ReadFile(path)
	return strings.Split(strings.TrimSpace(string(text)), "\n"), err
}
