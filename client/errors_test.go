package client_test

import (
	"reflect"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/client"
)

// The check of the released API does not look behind aliases.
func TestAliasesKeepTheirReleasedAPI(t *testing.T) {
	for typ, want := range map[reflect.Type]string{
		reflect.TypeFor[client.Error](): "Reason Reason, Message string, Remedy string, RetryAfter time.Duration, " +
			"Refused *Refusal, Error func(*Error) string, Is func(*Error, error) bool, Unwrap func(*Error) error",
		reflect.TypeFor[client.Refusal](): "Call int, Event int, Answer string, Reason Reason, LastSequence int64",
	} {
		var members []string
		for f := range typ.Fields() {
			if f.IsExported() {
				members = append(members, f.Name+" "+f.Type.String())
			}
		}
		for m := range reflect.PointerTo(typ).Methods() {
			members = append(members, m.Name+" "+m.Type.String())
		}
		if got := strings.ReplaceAll(strings.Join(members, ", "), "rpcerr.", ""); got != want || !typ.Comparable() {
			t.Errorf("%v has %s, want a comparable type with %s", typ, got, want)
		}
	}
	for reason, want := range map[client.Reason]string{
		client.ReasonInvalid:         "invalid_argument",
		client.ReasonNotFound:        "not_found",
		client.ReasonAlreadyExists:   "already_exists",
		client.ReasonCompareFailed:   "compare_failed",
		client.ReasonConflict:        "conflict",
		client.ReasonItemRefused:     "item_refused",
		client.ReasonUnauthenticated: "unauthenticated",
		client.ReasonCompacted:       "compacted",
		client.ReasonTooLarge:        "too_large",
		client.ReasonNotLeader:       "not_leader",
		client.ReasonUnknownOutcome:  "unknown_outcome",
		client.ReasonUnavailable:     "unavailable",
		client.ReasonDeadline:        "deadline_exceeded",
		client.ReasonBusy:            "busy",
		client.ReasonDiskFull:        "disk_full",
		client.ReasonRateLimited:     "rate_limited",
		client.ReasonQuotaExceeded:   "quota_exceeded",
		client.ReasonUninitialized:   "uninitialized",
		client.ReasonUnimplemented:   "unimplemented",
		client.ReasonCancelled:       "cancelled",
		client.ReasonClosed:          "closed",
		client.ReasonInternal:        "internal",
	} {
		if string(reason) != want {
			t.Errorf("the reason %s has become %s", want, reason)
		}
	}
}
