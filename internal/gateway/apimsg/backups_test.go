package apimsg

import (
	"bytes"
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/backups"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// The last release decodes the groups of a backup directly with their table.
func TestBackupOwnerMarksOnlyGroupsWithWebhookPrefixes(t *testing.T) {
	old := catalogue.Group{Push: catalogue.Push{URL: "u"}}
	renewed := old
	renewed.RenewWebhookPrefix(1, "random")
	m := BackupOwner(&backups.Owner{Topic: &catalogue.Topic{}, Groups: []catalogue.Group{old, renewed}})
	if !bytes.Equal(m.Groups[0], catalogue.GroupTable.Encode(&old)) {
		t.Errorf("a group without prefixes has the record %x", m.Groups[0])
	}
	if _, err := catalogue.GroupTable.Decode(m.Groups[1]); fault.KindOf(err) != fault.Unimplemented {
		t.Errorf("the record of a group with prefixes is not of an unknown format: %v", err)
	}
}

func TestBackupOwnerMarksGroupsWithFlowLimits(t *testing.T) {
	var limited catalogue.Group
	limited.Policy.RateEvents = 0.5
	m := BackupOwner(&backups.Owner{Topic: &catalogue.Topic{}, Groups: []catalogue.Group{limited}})
	record, marked := bytes.CutPrefix(m.Groups[0], []byte{catalogue.Extended})
	if got, err := catalogue.GroupTable.Decode(record); !marked || err != nil || got.Policy != limited.Policy {
		t.Errorf("the record %x has the policy %+v: %v", m.Groups[0], got.Policy, err)
	}
}
