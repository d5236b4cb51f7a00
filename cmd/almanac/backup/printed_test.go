package backup

import (
	"strconv"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/disk/archive"
)

func TestRestoreIncludesTheWriteOfAPrintedRevision(t *testing.T) {
	const aligned, below, above, later = 471370912432914432, 471370912432914400, 471370912432914440, 471370913301135360
	for _, tt := range []struct{ at, latest, want uint64 }{
		{below, later, aligned}, {above, later, above}, {aligned - 1, later, aligned - 1},
		{above, aligned, aligned}, {below, below, below},
	} {
		targets := []target{{BackupTarget: &almanacv1.BackupTarget{}, owner: &archive.Owner{}}}
		err := setRestoreRevision(targets, strconv.FormatUint(tt.at, 10), tt.latest)
		if err != nil || targets[0].Revision != tt.want {
			t.Errorf("%+v: got %d, %v", tt, targets[0].Revision, err)
		}
	}
}
