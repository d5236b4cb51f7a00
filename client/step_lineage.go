package client

import (
	"bytes"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/almanacdb/almanac/internal/core/history"
)

// withLineage returns copies of children with the headers that name their parent, and that keep
// their idempotency keys the same after a restore. The key is that of the call that publishes them.
func withLineage(children []NewEvent, hashes []string, parent *Event, key string) []NewEvent {
	isLineage := func(h Header) bool { return h.Name == history.HeaderParent || h.Name == history.HeaderSeed }
	parentHeader := Header{history.HeaderParent, []byte(parentName(parent))}
	earlier := map[string]int{}
	children = slices.Clone(children)
	for i, hash := range hashes {
		seedHeader := Header{history.HeaderSeed, fmt.Appendf(nil, "%s/%s/%d", key, hash, earlier[hash])}
		earlier[hash]++
		own := slices.DeleteFunc(slices.Clone(children[i].Headers), isLineage) // The parent may forward its own.
		children[i].Headers = append(own, parentHeader, seedHeader)
	}
	return children
}

// These are the cluster's limits on the headers of an event.
const (
	maxHeaders     = 1024
	maxHeaderBytes = 4 << 20
)

// addSeed gives a job that a step enqueues the same idempotency keys in each run of that step.
// Jobs that deduplication does not treat as one must not share keys, so they get only an origin.
func addSeed(e *NewEvent, stepKey string) {
	name := history.HeaderSeed
	if e.Replace || e.Unique == UniqueWhileUnfinished {
		name = history.HeaderOrigin
	}
	isOwn := func(h Header) bool { return h.Name == history.HeaderSeed || h.Name == name }
	if e.MessageID == "" || slices.ContainsFunc(e.Headers, isOwn) {
		return
	}
	seed := Header{name, fmt.Appendf(nil, "%s/%s/%s", stepKey, e.OrderingKey, e.MessageID)}
	headers := append(slices.Clip(e.Headers), seed)
	size := 0
	for _, h := range headers {
		size += len(h.Name) + len(h.Value)
	}
	if len(headers) <= maxHeaders && size <= maxHeaderBytes {
		e.Headers = headers
	}
}

// parentName returns a job's handle, or its position if it has no ID, like the run of a cron rule.
func parentName(e *Event) string {
	if e.MessageID == "" {
		return fmt.Sprintf("%v/%d/%v", Handle[any]{queue: e.Topic}, e.Partition, e.Position)
	}
	return Handle[any]{queue: e.Topic, id: e.MessageID, key: string(e.OrderingKey)}.String()
}

// hashChildren identifies each child within its batch, as clients/workflow-history.md
// specifies. It omits times and most headers, because those may differ in each attempt. Two of
// 1,000 hashes collide once in 500 million batches.
func hashChildren(children []NewEvent) []string {
	hashes := make([]string, len(children))
	for i, e := range children {
		h := sha256.New()
		task := []byte(headerValue(e.Headers, headerTask))
		for _, part := range [][]byte{task, e.OrderingKey, sortObjectKeys(e.Payload)} {
			fmt.Fprintf(h, "%d:%s", len(part), part)
		}
		hashes[i] = base64.StdEncoding.EncodeToString(h.Sum(nil))[:8]
	}
	return hashes
}

// sortObjectKeys returns JSON in a canonical form, and any other payload as it is.
func sortObjectKeys(payload []byte) []byte {
	value, ok := decodeExactly(payload)
	if !ok {
		return payload
	}
	sorted, _ := compactJSON(value) // A decoded value can always be encoded.
	return []byte(unescapeSeparators.Replace(string(sorted)))
}

// unescapeSeparators undoes two escapes that the encoders of other languages do not use.
var unescapeSeparators = strings.NewReplacer(`\\`, `\\`, `\u2028`, "\u2028", `\u2029`, "\u2029")

// decodeExactly decodes JSON without rounding its numbers or repairing its text.
func decodeExactly(data []byte) (value any, ok bool) {
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.UseNumber()
	err := decoder.Decode(&value)
	return value, err == nil && json.Valid(data) && utf8.Valid(data)
}
