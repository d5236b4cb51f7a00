package timeline

import "github.com/almanacdb/almanac/internal/statemachine/storage"

// readOnly is a storage view for dry runs. It discards all writes.
type readOnly struct{ storage.Reader }

func (readOnly) Set(_, _ []byte) error { return nil }

func (readOnly) Delete([]byte) error { return nil }

func (readOnly) DeleteRange(_, _ []byte) error { return nil }
