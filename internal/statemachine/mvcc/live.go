package mvcc

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// LiveBytes returns the size of the current data in a span: each key plus its newest value. Older
// versions and deleted keys do not count. After each key, LiveBytes asks the callback `more`
// whether to continue the scan.
func LiveBytes(r storage.Reader, span base.Span, more func() bool) (n int64, err error) {
	read := reader{r: r}
	err = read.visit(span, base.MaxTimestamp, func(kv *KeyValue) bool {
		n += int64(kv.size())
		return more()
	})
	return n, err
}
