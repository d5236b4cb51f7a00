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
	return fmt.Sprintf("%s (%s ago)", taken, cli.SpanText(max(age, 0)))
}
