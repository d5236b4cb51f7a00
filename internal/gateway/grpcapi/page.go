package grpcapi

import (
	"cmp"
	"slices"
	"strings"

	"github.com/almanacdb/almanac/internal/gateway/apimsg"
)

// listRequest asks for a part of a list of things with names.
type listRequest interface {
	GetContains() string
	GetAfter() string
	GetLimit() uint32
}

// paginate returns what a request selects of a list, by name, and how many there are on all pages.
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

// itemsAfter returns the part of a sorted list after a key, which may be gone.
func itemsAfter[T any, K cmp.Ordered](list []T, key K, of func(*T) K) []T {
	i, found := slices.BinarySearchFunc(list, key, func(x T, key K) int { return cmp.Compare(of(&x), key) })
	if found {
		i++
	}
	return list[i:]
}
