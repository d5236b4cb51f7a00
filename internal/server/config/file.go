package config

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/pflag"
	"go.yaml.in/yaml/v3"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/textfile"
	"github.com/almanacdb/almanac/internal/server/userinput"
)

// pathSettings are the settings whose values are paths.
var pathSettings = []string{"data-dir", "certs", "audit"}

// readFile returns the settings in a YAML file, each as a string or a list of strings.
func readFile(path string, flags *pflag.FlagSet) (map[string]any, error) {
	path, err := userinput.Path(path)
	if err != nil {
		return nil, err
	}
	content, err := os.ReadFile(path)
	if err != nil {
		return nil, syntaxError(nil, err)
	}
	text, err := textfile.Decode(content)
	if err != nil {
		return nil, fault.New(fault.Invalid, "%v", err).WithRemedy(textfile.Remedy)
	}
	nodes, err := parseDocument(text)
	if err != nil {
		return nil, err
	}
	values := make(map[string]any)
	for _, name := range slices.Sorted(maps.Keys(nodes)) {
		n, flag := nodes[name], flags.Lookup(name)
		if flag == nil || name == "config" {
			if n.Kind == yaml.MappingNode && len(n.Content) > 0 {
				name += "." + n.Content[0].Value
			}
			return nil, fault.New(fault.Invalid, "unknown setting %q",
				name).WithRemedy("see `almanac start --help`")
		}
		value, err := settingValue(name, &n)
		if err != nil {
			return nil, err
		}
		if value != nil {
			values[name] = value
		}
	}
	return values, nil
}

// parseDocument parses a YAML file and returns its top-level entries. It ignores empty documents,
// and fails if more than one document has content. Merging documents would be unsafe, because they
// may be alternatives, such as one document per node.
func parseDocument(text []byte) (map[string]yaml.Node, error) {
	var nodes map[string]yaml.Node
	for decoder := yaml.NewDecoder(bytes.NewReader(text)); ; {
		var document yaml.Node
		if err := decoder.Decode(&document); errors.Is(err, io.EOF) {
			return nodes, nil
		} else if err != nil {
			return nil, syntaxError(text, err)
		}
		switch top := document.Content[0]; {
		case top.ShortTag() == "!!null":
		case len(nodes) > 0:
			return nil, fault.New(fault.Invalid, "line %d starts a second YAML document", document.Line).
				WithRemedy("remove the --- between the settings, or move each document to its own file")
		case top.Kind != yaml.MappingNode:
			return nil, syntaxError(text, fmt.Errorf("line %d is not a setting of the form NAME: VALUE", top.Line))
		default:
			if err := top.Decode(&nodes); err != nil {
				return nil, syntaxError(text, err)
			}
		}
	}
}

// leadingZero matches an integer that YAML would read as octal.
var leadingZero = regexp.MustCompile(`^0\d+$`)

// settingValue returns the value of a setting, or nil if the file leaves it empty.
func settingValue(name string, n *yaml.Node) (any, error) {
	if n.Kind == yaml.AliasNode {
		n = n.Alias
	}
	if n.Kind == yaml.SequenceNode && (name == "join" || name == "locality" || name == "push-allow") {
		var items []string
		if n.Decode(&items) != nil {
			return nil, fault.New(fault.Invalid, "line %d: each item of %s must be a single value", n.Line, name).
				WithRemedy("write each item like host:7401 or region=eu, with no space after the colon")
		}
		return items, nil
	}
	var typed any
	if n.Kind != yaml.ScalarNode || n.Decode(&typed) != nil {
		return nil, fault.New(fault.Invalid, "line %d: %s must be a single value", n.Line, name).
			WithRemedy("write the setting as %s: VALUE; if the value starts with [ or {, put it in quotes", name)
	}
	switch {
	case typed == nil:
		return nil, nil
	case slices.Contains(pathSettings, name):
		return n.Value, checkTypedPath(name, n, typed)
	case leadingZero.MatchString(n.Value):
		return n.Value, nil
	}
	// Use the parsed value, because YAML accepts number notations that the flags do not, such as
	// 10_000.
	return fmt.Sprint(typed), nil
}

// checkTypedPath validates a path setting that looks like a YAML number or boolean, such as 007 or
// true. Earlier releases used the parsed value, so 007 meant the directory "7". If "7" exists but
// "007" does not, checkTypedPath returns an error. Otherwise the node would start with a new, empty
// directory.
func checkTypedPath(name string, n *yaml.Node, typed any) error {
	converted := fmt.Sprint(typed)
	if _, err := os.Lstat(n.Value); err == nil {
		return nil
	}
	if _, isBool := typed.(bool); isBool {
		return fault.New(fault.Invalid, "line %d: %s must be a path, not %s", n.Line, name, n.Value).
			WithRemedy("specify a path, or remove the setting")
	}
	if _, err := os.Lstat(converted); err == nil {
		return fault.New(fault.Invalid,
			"line %d: the path in %s is ambiguous: %s does not exist, but %q does, and earlier releases read the "+
				"value as that path",
			n.Line, name, n.Value, converted).WithRemedy("write the intended path in quotes: %q or %q",
			converted, n.Value)
	}
	return nil
}

// syntaxError adds a remedy to the error for a configuration file that cannot be read or parsed.
// The remedy points out invisible characters that YAML rejects, such as tabs and no-break spaces.
func syntaxError(text []byte, err error) error {
	f := fault.New(fault.Invalid, "%v", err)
	for i, line := range strings.Split(string(text), "\n") {
		switch {
		case strings.HasPrefix(strings.TrimLeft(line, " "), "\t"):
			return f.WithRemedy("line %d is indented with a tab: use spaces", i+1)
		case strings.Contains(line, "\u00a0"):
			return f.WithRemedy("line %d contains a no-break space: replace it with a normal space", i+1)
		}
	}
	return f.WithRemedy("specify a YAML file whose keys are the names of the flags of `almanac start`")
}
