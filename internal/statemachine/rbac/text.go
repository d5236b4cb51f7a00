package rbac

import (
	"bytes"
	"encoding/hex"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// String returns the grant as users write it, for example:
//
//	read:shop/orders/17
//	read:shop/orders/*
//	write:shop/[a,m)
//	manage:shop/*
//	publish:mail-*
//	view
//
// Reserved characters and unprintable bytes in names and keys are percent-encoded, as in a URL.
func (g Grant) String() string {
	switch {
	// The action See has no name that users can write in a grant. Show the action View instead,
	// which includes See and gives no access to data.
	case g.Action == See:
		return View.String()
	// Of the grants that include Track, this is the one that allows no change.
	case g.Action == Track:
		return Grant{Action: Inspect, Span: g.Span}.String()
	case g.Action.onCluster():
		return g.Action.String()
	case g.Keyspace == "":
		return g.Action.String() + ":" + escapeSlashes(pattern(g.Span))
	}
	return g.Action.String() + ":" + escapeSlashes(escape([]byte(g.Keyspace))) + "/" + pattern(g.Span)
}

// escapeSlashes percent-encodes the slashes in a name. This is needed because the text form of a
// grant uses a slash to separate the keyspace name from the key.
func escapeSlashes(name string) string { return strings.ReplaceAll(name, "/", "%2F") }

func pattern(s base.Span) string {
	switch {
	case s.IsPoint() && len(s.Start) > 0:
		return escape(s.Start)
	case bytes.Equal(s.End, base.PrefixEnd(s.Start)):
		return escape(s.Start) + "*"
	}
	return "[" + escape(s.Start) + "," + escape(s.End) + ")"
}

// special lists the characters that are part of a grant's syntax, and so must be escaped in names
// and keys.
const special = "%*[],()"

func escape(b []byte) string {
	var out strings.Builder
	for len(b) > 0 {
		r, size := utf8.DecodeRune(b)
		if r == utf8.RuneError && size == 1 || !unicode.IsPrint(r) || r == ' ' || strings.ContainsRune(special, r) {
			for _, c := range b[:size] {
				const digits = "0123456789ABCDEF"
				out.Write([]byte{'%', digits[c>>4], digits[c&15]})
			}
		} else {
			out.Write(b[:size])
		}
		b = b[size:]
	}
	return out.String()
}

func unescape(s string) ([]byte, error) {
	if strings.ContainsAny(s, special[1:]) {
		return nil, fault.New(fault.Invalid, "%q must not contain any of the reserved characters %s", s, special[1:]).
			WithRemedy("percent-encode them, for example %%2A for *; an unencoded * is allowed only at the end, " +
				"where it matches a prefix")
	}
	before, rest, encoded := strings.Cut(s, "%")
	b := []byte(before)
	for encoded {
		if len(rest) < 2 {
			rest = "??" // truncated escape; make the hex decoder below fail
		}
		c, err := hex.DecodeString(rest[:2])
		if err != nil {
			return nil, fault.New(fault.Invalid, "%q contains invalid percent-encoding",
				s).WithRemedy("write %%25 for a literal %%")
		}
		before, rest, encoded = strings.Cut(rest[2:], "%")
		b = append(append(b, c...), before...)
	}
	return b, nil
}

// exampleGrants is the advice in an error message when a grant is too malformed to suggest a
// correction.
const exampleGrants = "write it like read:shop/orders/*, publish:mail or manage:shop/*"

// suggest returns advice for the error message about a malformed grant. The advice shows a
// corrected version of the grant. If the keyspace or the keys are malformed too, it shows general
// examples instead.
func suggest(a Action, keyspace, keys, meaning string) string {
	_, badName := unescape(keyspace)
	if _, badKeys := span(keys); badName != nil || badKeys != nil {
		return exampleGrants
	}
	grant := a.String() + ":" + keyspace + "/" + keys
	return "write " + strings.ReplaceAll(grant, " ", "%20") + " " + meaning
}

// Parse parses a grant in the syntax that Grant.String produces.
func Parse(text string) (Grant, error) {
	verb, target, hasTarget := strings.Cut(text, ":")
	g := Grant{Action: Action(max(0, slices.Index(actions[:], verb)))}
	reject := func(remedy, reason string) (Grant, error) {
		return Grant{}, fault.New(fault.Invalid, "invalid grant %q: %s", text, reason).WithRemedy("%s", remedy)
	}
	switch {
	case text == "":
		return reject(exampleGrants, "it is empty")
	case !g.Action.grantable():
		return reject("use read, write, publish, subscribe, inspect, manage, view or admin",
			"it must begin with an action")
	case g.Action.onCluster():
		if hasTarget {
			return reject("write only "+verb, "this action applies to the whole cluster and takes no resource")
		}
		return g, nil
	case target == "":
		return reject(exampleGrants, "it must name keys or topics after the action")
	}
	keyspace, keys, slash := strings.Cut(target, "/")
	switch {
	case g.Action != Manage && !g.Action.onKeys() && slash:
		return reject("write it like "+verb+":mail or "+verb+":mail-*", "a topic name must not contain a slash")
	case g.Action.onKeys() && !slash && strings.ContainsAny(target, special[1:]):
		return reject(suggest(g.Action, "default", target,
			"for the keyspace named default; each keyspace needs its own grant"),
			"it names no keyspace")
	case g.Action.onKeys() && !slash:
		return reject(suggest(g.Action, target, "*", "for all keys of that keyspace"),
			"it names a keyspace but no keys")
	case g.Action.onKeys() && keyspace == "":
		return reject(suggest(g.Action, "default", target,
			"for the keyspace named default, if the keys begin with a slash"),
			"it names no keyspace")
	case slash && keyspace == "":
		// Reject an empty keyspace name. In a Grant, an empty Keyspace field means that the grant
		// applies to topics.
		return reject(suggest(g.Action, "default", "*", "for the keyspace named default"), "it names no keyspace")
	case slash && strings.Contains(keyspace, "*"):
		return reject("use one grant for each keyspace, like "+verb+":shop/*",
			"a keyspace name must not contain a wildcard")
	case g.Action == Manage && slash && keys != "*":
		return reject(suggest(Manage, keyspace, "*", "to manage the whole keyspace"),
			"the manage action applies only to a whole keyspace")
	case slash:
		name, err := unescape(keyspace)
		if err != nil {
			return Grant{}, err
		}
		g.Keyspace, target = string(name), keys
	}
	var err error
	g.Span, err = span(target)
	return g, err
}

// span parses text in one of three forms: a single name or key, PREFIX*, or the interval
// [FIRST,END).
func span(text string) (base.Span, error) {
	if inner, ok := strings.CutPrefix(text, "["); ok {
		first, end, two := strings.Cut(inner, ",")
		end, closed := strings.CutSuffix(end, ")")
		if !two || !closed {
			return base.Span{}, fault.New(fault.Invalid, "the span %q must have the form [START,END)", text).
				WithRemedy(
					"write it like [a,m), which includes the key \"a\" and excludes the key \"m\"; leave the end " +
						"empty for no upper bound")
		}
		if first == "" && end == "" { // both bounds are empty, probably because a script used two unset shell variables
			return base.Span{}, fault.New(fault.Invalid, "the span %q has neither a start nor an end", text).
				WithRemedy("write * to grant everything")
		}
		start, err := unescape(first)
		if err != nil {
			return base.Span{}, err
		}
		until, err := unescape(end)
		if err == nil && len(until) > 0 && bytes.Compare(until, start) <= 0 {
			err = fault.New(fault.Invalid, "the end of the span %q must sort after its start",
				text).WithRemedy("swap the start and the end")
		}
		return base.Span{Start: start, End: until}, err
	}
	text, prefix := strings.CutSuffix(text, "*")
	key, err := unescape(text)
	switch {
	case err != nil:
		return base.Span{}, err
	case prefix:
		return base.Span{Start: key, End: base.PrefixEnd(key)}, nil
	case len(key) == 0:
		return base.Span{}, fault.New(fault.Invalid, "the grant must name a key after the keyspace").
			WithRemedy("name a key, or write * for all keys")
	}
	return base.PointSpan(key), nil
}

// ParseAll parses each text as one grant. It rejects white space, because a space could either be
// part of a key or separate two grants. For example, "read:shop/site admin" must never be read as
// granting the admin permission.
func ParseAll(texts []string) ([]Grant, error) {
	var grants []Grant
	for _, text := range texts {
		if i := strings.IndexFunc(text, unicode.IsSpace); i >= 0 {
			space, _ := utf8.DecodeRuneInString(text[i:])
			return nil, fault.New(fault.Invalid, "the grant %q contains white space", text).
				WithRemedy("pass each grant separately; if %q is part of a key or name, write it as %s",
					space, escape([]byte(string(space))))
		}
		g, err := Parse(text)
		if err != nil {
			return nil, err
		}
		grants = append(grants, g)
	}
	return Sorted(grants), nil
}

// Sorted sorts grants in place and removes duplicates. Call it before storing grants in a record,
// because stored grants must be sorted.
func Sorted(grants []Grant) []Grant {
	slices.SortFunc(grants, compare)
	return slices.CompactFunc(grants, func(a, b Grant) bool { return compare(a, b) == 0 })
}
