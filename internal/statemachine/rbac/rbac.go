// Package rbac implements role-based access control. It defines the records of users, roles and
// tokens, and evaluates their grants. The gateways authenticate callers and determine which grants
// a call needs.
package rbac

import (
	"bytes"
	"cmp"
	"slices"
	"sort"

	"github.com/almanacdb/almanac/internal/core/base"
)

// Action is the operation that a grant allows. The values are stored on disk; never renumber them.
type Action uint8

// These are the actions that a grant can allow.
const (
	Read      Action = iota + 1 // read keys
	Write                       // write keys
	Publish                     // publish to topics, and manage the published events
	Subscribe                   // subscribe to topics, and change their groups and jobs
	Manage                      // create, alter and delete a keyspace or topics
	View                        // view the state of the cluster
	Admin                       // administer the cluster, including users and permissions
	Inspect                     // read the events, groups, jobs and schedules of topics; needs InspectLevel

	// Track is the permission to read the state and the result of a job that the caller can name.
	// It cannot be granted directly, but Publish and Inspect include it.
	Track
	// See is the permission to know that a topic or keyspace exists. It cannot be granted directly,
	// but other grants imply it. A grant on a topic or keyspace makes that topic or keyspace
	// visible. A View grant makes all of them visible.
	See
)

var actions = [...]string{
	Read:      "read",
	Write:     "write",
	Publish:   "publish",
	Subscribe: "subscribe",
	Manage:    "manage",
	View:      "view",
	Admin:     "admin",
	Inspect:   "inspect",
	Track:     "track",
	See:       "see",
}

// InspectLevel is the feature level from which a stored grant can have the action Inspect.
const InspectLevel = 10

// included lists the other actions that a grant allows on its topics.
var included = [See + 1][]Action{
	Publish:   {Track},
	Subscribe: {Inspect, Track},
	Inspect:   {Track},
}

// String returns the name of the action.
func (a Action) String() string { return actions[a] }

// grantable reports whether a grant can have the action.
func (a Action) grantable() bool { return a >= Read && a <= Inspect }

// onCluster reports whether the action applies to the cluster as a whole.
func (a Action) onCluster() bool { return a == View || a == Admin }

// onKeys reports whether the action applies to keys.
func (a Action) onKeys() bool { return a == Read || a == Write }

// Grant is an action on a resource: keys, topics or the cluster. The type is used both for the
// permissions that a user has and for the permissions that a call needs.
type Grant struct {
	Action   Action
	Keyspace string    // the keyspace of the keys; "" if the grant is on topics or on the cluster
	Span     base.Span // the keys, or the names of topics
}

// OnKeys returns a grant on the keys in a span.
func OnKeys(a Action, keyspace string, keys base.Span) Grant { return Grant{a, keyspace, keys} }

// OnTopic returns a grant on one topic.
func OnTopic(a Action, name string) Grant { return Grant{a, "", base.PointSpan([]byte(name))} }

// OnKeyspace returns a grant on a keyspace as a whole.
func OnKeyspace(a Action, name string) Grant { return Grant{Action: a, Keyspace: name} }

// OnCluster returns a grant that names no resource. Depending on the action, the grant applies to
// the cluster or to all topics.
func OnCluster(a Action) Grant { return Grant{Action: a} }

// HasInspect reports whether one of the grants has the action Inspect.
func HasInspect(grants []Grant) bool {
	return slices.ContainsFunc(grants, func(g Grant) bool { return g.Action == Inspect })
}

// Permissions is the union of several grants. It is immutable.
type Permissions struct {
	all     bool
	views   bool
	granted []Grant
	spans   spanIndex // of the granted actions, and of those that they imply
}

// spanIndex lists spans by action and keyspace. After merge, the spans in each list are sorted, and
// do not overlap or touch.
type spanIndex [See + 1]map[string][]base.Span

func (x *spanIndex) add(a Action, keyspace string, s base.Span) {
	if x[a] == nil {
		x[a] = make(map[string][]base.Span)
	}
	x[a][keyspace] = append(x[a][keyspace], s)
}

func (x *spanIndex) merge() {
	for _, of := range x {
		for keyspace, spans := range of {
			of[keyspace] = base.Union(spans)
		}
	}
}

// AllPermissions returns the permissions of root, which allow everything.
func AllPermissions() *Permissions { return &Permissions{all: true} }

// NewPermissions returns the union of the grants. It keeps the slice.
func NewPermissions(grants ...Grant) *Permissions {
	r := &Permissions{granted: grants}
	for _, g := range grants {
		r.spans.add(g.Action, g.Keyspace, g.Span)
		for _, a := range included[g.Action] {
			r.spans.add(a, g.Keyspace, g.Span)
		}
		switch {
		case g.Action.onCluster():
			r.views = true
		case g.Keyspace != "":
			r.spans.add(See, g.Keyspace, base.Span{})
		default:
			r.spans.add(See, "", g.Span)
		}
	}
	r.spans.merge()
	return r
}

// empty reports whether the permissions allow nothing. Checking the actions View and See is enough,
// because every grant implies one of them.
func (r *Permissions) empty() bool { return !r.all && !r.views && len(r.spans[See]) == 0 }

// Allow reports whether the permissions allow need.Action on everything in need.Span.
func (r *Permissions) Allow(need Grant) bool {
	if r.all || r.views && (need.Action == View || need.Action == See) {
		return true
	}
	spans := r.spans[need.Action][need.Keyspace]
	i, found := slices.BinarySearchFunc(spans, need.Span.Start, func(s base.Span, key []byte) int {
		return bytes.Compare(s.Start, key)
	})
	if !found {
		i--
	}
	return i >= 0 && spans[i].Contains(need.Span)
}

// Part returns need.Span with the forbidden keys trimmed from both ends. A key is forbidden if the
// permissions do not allow need.Action on it. The result can still contain forbidden keys in the
// middle. ok is false if all keys are forbidden.
//
// Each bound of the result is either a permitted key or is copied from one of the grants.
func (r *Permissions) Part(need Grant) (part base.Span, ok bool) {
	part = need.Span
	if r.all {
		return part, true
	}
	spans := r.spans[need.Action][need.Keyspace]
	below := func(s base.Span) bool { return len(s.End) > 0 && bytes.Compare(s.End, part.Start) <= 0 }
	above := func(s base.Span) bool { return len(part.End) > 0 && bytes.Compare(s.Start, part.End) >= 0 }
	first := sort.Search(len(spans), func(i int) bool { return !below(spans[i]) })
	end := sort.Search(len(spans), func(i int) bool { return above(spans[i]) })
	if first >= end {
		return base.Span{}, false
	}
	if start := spans[first].Start; bytes.Compare(start, part.Start) > 0 {
		part.Start = start
	}
	if last := spans[end-1].End; len(last) > 0 && (len(part.End) == 0 || bytes.Compare(last, part.End) < 0) {
		part.End = last
	}
	return part, true
}

// Grants returns the permissions as a sorted list of grants. It adds no implied ones.
func (r *Permissions) Grants() (list []Grant) {
	var granted spanIndex
	for _, g := range r.granted {
		granted.add(g.Action, g.Keyspace, g.Span)
	}
	granted.merge()
	for action, of := range granted {
		for keyspace, spans := range of {
			for _, s := range spans {
				list = append(list, Grant{Action(action), keyspace, s})
			}
		}
	}
	slices.SortFunc(list, compare)
	return list
}

// compare defines the sort order of grants. Sorting gives each list of grants a canonical encoding.
func compare(a, b Grant) int {
	return cmp.Or(cmp.Compare(a.Action, b.Action), cmp.Compare(a.Keyspace, b.Keyspace),
		bytes.Compare(a.Span.Start, b.Span.Start), bytes.Compare(a.Span.End, b.Span.End))
}
