package history

import (
	"bytes"
	"cmp"
	"encoding/json"
	"maps"
	"strconv"
)

// This file edits entries as JSON, because Entry lacks the fields that only some clients write.

// object is a JSON object whose values are not decoded.
type object map[string]json.RawMessage

// apply returns the plan of a cut that has passed its checks.
func (c *cut) apply(stored [][]byte) (*Plan, error) {
	plan := &Plan{Discarded: c.effects}
	if c.rewind.DropSignal {
		plan.Signals = []uint32{*c.outcome.Signal}
	}
	for i, data := range stored {
		edited, err := c.edit(i, data)
		if err != nil {
			return nil, err
		}
		switch {
		case plan.Keep == i && bytes.Equal(edited, data):
			plan.Keep++
		case edited != nil:
			plan.Entries = append(plan.Entries, edited)
		}
	}
	rewound := &Rewound{From: c.target, Discarded: c.effects[:min(len(c.effects), maxNotedCalls)]}
	note, err := Encode(&Entry{Version: Version, Rewound: rewound})
	plan.Entries = append(plan.Entries, note)
	return plan, err
}

// edit returns what remains of the i-th entry, or nil if nothing does.
func (c *cut) edit(i int, data []byte) ([]byte, error) {
	original, err := decodeJSON[object](data)
	if err != nil {
		return nil, err
	}
	fields := maps.Clone(original)
	delete(fields, "notBefore") // The operator wants the job to run now.
	if i >= c.at {
		if err := c.discardFrom(c.entries[i], fields); err != nil {
			return nil, err
		}
	}
	if err := cmp.Or(c.dropFailedResults(c.entries[i], fields), c.renumberSignals(fields)); err != nil {
		return nil, err
	}
	if fields["began"] == nil {
		delete(fields, "strict")
	}
	switch {
	case i >= c.at && len(fields) == 1: // Only the version is left.
		return nil, nil
	case maps.EqualFunc(fields, original, func(a, b json.RawMessage) bool { return bytes.Equal(a, b) }):
		return data, nil
	}
	return encode(fields)
}

// discardFrom leaves only the calls that began before the cut, and their successes.
func (c *cut) discardFrom(entry *Entry, fields object) error {
	delete(fields, "retrying")
	delete(fields, "ended")
	delete(fields, "rewound")
	if entry.Published != nil && c.discarded[entry.Published.Call] {
		delete(fields, "published")
	}
	if entry.Collected != nil && c.discarded[entry.Collected.Call] {
		delete(fields, "collected")
	}
	return cmp.Or(
		deleteElements(fields, "began", func(b Began) bool { return c.discarded[b.Call] }),
		deleteElements(fields, "forget", func(call string) bool { return c.discarded[call] }),
		deleteElements(fields, "outcomes", func(o Outcome) bool {
			return c.discarded[o.Call] || o.Call == c.target || o.Error != nil
		}))
}

// dropFailedResults makes the workflow read the target's failed children again.
func (c *cut) dropFailedResults(entry *Entry, fields object) error {
	if entry.Collected == nil || entry.Collected.Call != c.target || c.discarded[c.target] {
		return nil
	}
	collected, err := decodeJSON[object](fields["collected"])
	if err != nil {
		return err
	}
	if err := deleteElements(collected, "results", Result.Failed); err != nil {
		return err
	}
	return fields.set("collected", collected)
}

// renumberSignals closes the gap that a dropped signal leaves.
func (c *cut) renumberSignals(fields object) error {
	if !c.rewind.DropSignal || fields["outcomes"] == nil {
		return nil
	}
	outcomes, err := decodeJSON[[]object](fields["outcomes"])
	if err != nil {
		return err
	}
	changed := false
	for _, o := range outcomes {
		index, err := decodeJSON[uint32](o["signal"])
		if err != nil { // The outcome has no signal.
			continue
		}
		if index > *c.outcome.Signal {
			o["signal"] = strconv.AppendUint(nil, uint64(index-1), 10)
			changed = true
		}
	}
	if !changed {
		return nil
	}
	return fields.set("outcomes", outcomes)
}

// deleteElements deletes the selected elements of an array, and the field if none is left.
func deleteElements[T any](fields object, name string, selects func(T) bool) error {
	if fields[name] == nil {
		return nil
	}
	all, err := decodeJSON[[]json.RawMessage](fields[name])
	if err != nil {
		return err
	}
	var kept []json.RawMessage
	for _, data := range all {
		element, err := decodeJSON[T](data)
		if err != nil {
			return err
		}
		if !selects(element) {
			kept = append(kept, data)
		}
	}
	if len(kept) == 0 {
		delete(fields, name)
		return nil
	}
	return fields.set(name, kept)
}

func decodeJSON[T any](data []byte) (value T, err error) {
	err = json.Unmarshal(data, &value)
	return value, err
}

func (o object) set(name string, value any) (err error) {
	o[name], err = encode(value)
	return err
}
