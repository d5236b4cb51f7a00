package catalogue

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Limits on localities.
const (
	MaxLabels      = 4
	MaxLabelLength = 64 // bytes
)

// CheckLocality says whether a node can be there.
func CheckLocality(l base.Locality) error {
	labels := l.Labels()
	if len(labels) > MaxLabels {
		return fault.New(fault.Invalid, "locality %q has %d labels",
			l, len(labels)).WithRemedy("use at most %d, the outermost first", MaxLabels)
	}
	seen := make(map[string]bool)
	for _, label := range labels {
		if err := CheckLabel(label); err != nil {
			return err
		}
		key, _, _ := strings.Cut(label, "=")
		if seen[key] {
			return fault.New(fault.Invalid, "locality %q has two labels %s",
				l, key).WithRemedy("give each label a key of its own")
		}
		seen[key] = true
	}
	return nil
}

// Check says whether a policy can name the labels.
func (d *Domains) Check() error {
	for _, label := range []string{d.In, d.LeadersIn} {
		if label == "" {
			continue
		}
		if err := CheckLabel(label); err != nil {
			return err
		}
	}
	return nil
}

// CheckLabel says whether a locality can have the label.
func CheckLabel(label string) error {
	problem := ""
	key, value, ok := strings.Cut(label, "=")
	switch {
	case len(label) > MaxLabelLength:
		problem = fmt.Sprintf("has %d bytes", len(label))
		label = label[:32] + "..."
	case !ok || key == "" || value == "":
		problem = "is not KEY=VALUE"
	case strings.ContainsAny(value, "=,") || strings.Contains(key, ","):
		problem = "has an equals sign or a comma too many"
	case !utf8.ValidString(label) ||
		strings.ContainsFunc(label, func(r rune) bool { return !unicode.IsGraphic(r) || unicode.IsSpace(r) }):
		problem = "contains a space, or what can't be printed"
	default:
		return nil
	}
	return fault.New(fault.Invalid, "the locality label %q %s", label, problem).
		WithRemedy("write it like region=eu, in at most %d bytes", MaxLabelLength)
}
