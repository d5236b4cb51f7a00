package archive

// Salvage describes a backup that was built from the data directories of stopped nodes. Unlike any
// other backup, it is not a consistent snapshot.
type Salvage struct {
	Ranges     []SalvagedRange `json:"ranges"`
	Missing    []string        `json:"missing,omitempty"`    // the spans that the backup lacks
	Aborted    []string        `json:"aborted,omitempty"`    // the transactions whose outcome was unknown
	Incomplete []string        `json:"incomplete,omitempty"` // the committed transactions that lack a part
	Skipped    []string        `json:"skipped,omitempty"`    // the unusable directories and replicas, with the cause
	// PartialKeyspaces lists the IDs of the keyspaces that have a missing span.
	PartialKeyspaces []uint64 `json:"partial_keyspaces,omitempty"`
}

// SalvagedRange says where the data of a span came from, and up to which revision it is present.
type SalvagedRange struct {
	ID        uint64 `json:"id"`
	Span      string `json:"span"`
	Directory string `json:"directory"`
	Last      uint64 `json:"last"`
}
