package lincheck

import (
	"strings"
	"testing"
)

func TestCheckWatchFindsEachKindOfViolation(t *testing.T) {
	h := NewKeyHistory([]KeyChange{
		{Revision: 30, Key: "a", Deleted: true}, {Revision: 20, Key: "b", Value: "2"}, {Revision: 20, Key: "a", Value: "2"},
		{Revision: 10, Key: "a", Value: "1"}, {Revision: 25, Key: "c", Deleted: true}, {Revision: 26, Key: "z", Value: "1"},
	})
	a := KeyChange{Revision: 20, Key: "a", Value: "2", PrevRevision: 10, PrevValue: "1"}
	b := KeyChange{Revision: 20, Key: "b", Value: "2"}
	gone := KeyChange{Revision: 30, Key: "a", Deleted: true, PrevRevision: 20, PrevValue: "2"}
	whole := func(upTo int64, changes ...KeyChange) WatchResponse {
		return WatchResponse{Changes: changes, UpTo: upTo}
	}
	for name, test := range map[string]struct {
		responses []WatchResponse
		want      string
	}{
		"correct":        {[]WatchResponse{whole(19), whole(29, a, b), whole(40, gone)}, ""},
		"fragments":      {[]WatchResponse{{[]KeyChange{a}, 19, true}, whole(20, b)}, ""},
		"lost":           {[]WatchResponse{whole(30, a, gone)}, "has the change"},
		"duplicate":      {[]WatchResponse{whole(20, a, b), whole(20, b)}, "has the change"},
		"wrong previous": {[]WatchResponse{whole(20, KeyChange{Revision: 20, Key: "a", Value: "2"}, b)}, "has the change"},
		"torn":           {[]WatchResponse{whole(19, a)}, "within a revision"},
		"ahead":          {[]WatchResponse{whole(30, a, b)}, "lacks"},
		"backwards":      {[]WatchResponse{whole(29, a, b), whole(21)}, "behind"},
	} {
		err := h.CheckWatch(&Watch{Start: "a", End: "d", From: 11, WithPrev: true, Responses: test.responses})
		if (err == nil) != (test.want == "") || err != nil && !strings.Contains(err.Error(), test.want) {
			t.Errorf("%s: got %v, want %q", name, err, test.want)
		}
	}
}
