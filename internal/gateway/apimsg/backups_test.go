package apimsg

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/backups"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// The last release removes up to three marks, and then decodes the record with its table.
func TestBackupOwnerHidesOnlyTopicsOfLevel10FromTheLastRelease(t *testing.T) {
	for needsLevel10, want := range map[bool]fault.Kind{false: 0, true: fault.Unimplemented} {
		topic := &catalogue.Topic{ID: 1, Name: "t", Partitions: 1}
		m := BackupOwner(&backups.Owner{Topic: topic, NeedsLevel10: needsLevel10})
		_, err := catalogue.TopicTable.Decode(m.Record[catalogue.Format5Marks:])
		if fault.KindOf(err) != want {
			t.Errorf("the record %x gives %v, want the kind %v", m.Record, err, want)
		}
	}
}
