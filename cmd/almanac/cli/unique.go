package cli

import (
	"errors"
	"fmt"

	"github.com/almanacdb/almanac/client"
)

// UniqueUnfinished is how flags, files and scripts spell client.UniqueWhileUnfinished.
const UniqueUnfinished = "unfinished"

// ParseUnique parses the value of the option "unique" of a publish.
func ParseUnique(text string) (client.Uniqueness, error) {
	if text != UniqueUnfinished {
		return 0, Usage(fmt.Errorf("unique must be %q, not %q", UniqueUnfinished, text),
			"to let the topic's deduplication window decide, omit the option")
	}
	return client.UniqueWhileUnfinished, nil
}

// CheckUnique rejects an event whose other options contradict its option "unique".
func CheckUnique(e *client.NewEvent) error {
	switch {
	case e.Unique != client.UniqueWhileUnfinished:
		return nil
	case e.Replace:
		return Usage(errors.New("unique and replace cannot be combined"),
			"use unique to keep an unfinished event, or replace to overwrite a pending one")
	case e.MessageID == "":
		return Usage(errors.New("unique requires a message ID"),
			"give the event the ID that must stay taken until the event is finished")
	}
	return nil
}
