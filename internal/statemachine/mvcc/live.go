package mvcc

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// LiveBytes returns the total size of the keys in a span and of their newest values. Older versions
// and deleted keys do not count. LiveBytes calls more() after each key, and stops the scan early if
// that call returns false.
func LiveBytes(r storage.Reader, span base.Span, more func() bool) (n int64, err error) {
	read := reader{r: r}
	err = read.visit(span, base.MaxTimestamp, func(kv *KeyValue) bool {
		n += int64(kv.size())
		return more()
	})
	return n, err
}
