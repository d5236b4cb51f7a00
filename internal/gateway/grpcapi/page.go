package grpcapi

import (
	"cmp"
	"slices"
	"strings"

	"github.com/almanacdb/almanac/internal/gateway/apimsg"
)

// listRequest is a request for one page of a list of named items, optionally filtered by a
// substring of the name.
type listRequest interface {
	GetContains() string
	GetAfter() string
	GetLimit() uint32
}

// paginate filters and sorts a list by name, and returns the requested page. It also returns the
// total number of matching items on all pages.
func paginate[T any](r listRequest, list []T, name func(*T) string) (page []T, total uint32) {
	part := strings.ToLower(r.GetContains())
	page = slices.DeleteFunc(slices.Clone(list), func(x T) bool {
		return !strings.Contains(strings.ToLower(name(&x)), part)
	})
	slices.SortFunc(page, func(a, b T) int { return strings.Compare(name(&a), name(&b)) })
	total = uint32(len(page))
	if r.GetAfter() != "" {
		page = itemsAfter(page, r.GetAfter(), name)
	}
	return apimsg.First(page, r.GetLimit()), total
}

// itemsAfter returns the items of a sorted list that come after the given key. The list does not
// need to contain that key.
func itemsAfter[T any, K cmp.Ordered](list []T, key K, of func(*T) K) []T {
	i, found := slices.BinarySearchFunc(list, key, func(x T, key K) int { return cmp.Compare(of(&x), key) })
	if found {
		i++
	}
	return list[i:]
}
