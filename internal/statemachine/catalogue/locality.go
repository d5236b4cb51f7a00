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

// CheckLocality returns an error if l is not a valid locality for a node.
func CheckLocality(l base.Locality) error {
	labels := l.Labels()
	if len(labels) > MaxLabels {
		return fault.New(fault.Invalid, "locality %q has too many labels (%d)",
			l, len(labels)).WithRemedy("use at most %d labels, starting with the largest failure domain", MaxLabels)
	}
	seen := make(map[string]bool)
	for _, label := range labels {
		if err := CheckLabel(label); err != nil {
			return err
		}
		key, _, _ := strings.Cut(label, "=")
		if seen[key] {
			return fault.New(fault.Invalid, "locality %q has more than one label with the key %s",
				l, key).WithRemedy("use a different key for each label")
		}
		seen[key] = true
	}
	return nil
}

// Check returns an error if d.In or d.LeadersIn is set to an invalid locality label.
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

// CheckLabel returns an error if label is not a valid locality label.
func CheckLabel(label string) error {
	problem := ""
	key, value, ok := strings.Cut(label, "=")
	switch {
	case len(label) > MaxLabelLength:
		problem = fmt.Sprintf("is too long (%d bytes)", len(label))
		label = label[:32] + "..."
	case !ok || key == "" || value == "":
		problem = "must have the form KEY=VALUE"
	case strings.ContainsAny(value, "=,") || strings.Contains(key, ","):
		problem = "must not contain a comma or a second equals sign"
	case !utf8.ValidString(label) ||
		strings.ContainsFunc(label, func(r rune) bool { return !unicode.IsGraphic(r) || unicode.IsSpace(r) }):
		problem = "must not contain white space or unprintable characters"
	default:
		return nil
	}
	return fault.New(fault.Invalid, "the locality label %q %s", label, problem).
		WithRemedy("write it like region=eu, in at most %d bytes", MaxLabelLength)
}
