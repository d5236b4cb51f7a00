package cluster

import (
	"fmt"
	"time"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// lastBackupText returns the time and the age of a backup that was taken at ms.
func lastBackupText(ms int64, now time.Time) string {
	taken := cli.ClockText(ms, now.Location())
	age := now.Sub(time.UnixMilli(ms)).Truncate(time.Second)
	if age < 0 {
		return fmt.Sprintf("%s (%s ahead of this machine's clock)", taken, cli.SpanText(-age))
	}
	return fmt.Sprintf("%s (%s ago)", taken, cli.SpanText(age))
}
