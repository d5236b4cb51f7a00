package property

import (
	"flag"
	"os"
	"slices"
	"testing"

	"pgregory.net/rapid"
)

func TestCheckRepeatsItsInputs(t *testing.T) {
	chosen := os.Getenv("RAPID_SEED") != "" || slices.Contains(os.Args, "-rapid.seed=0")
	if chosen && flag.Lookup("rapid.seed").Value.String() == "0" {
		t.Skip("fresh seeds were requested")
	}
	inputs := func() (drawn []uint64) {
		Check(t, func(t *rapid.T) { drawn = append(drawn, rapid.Uint64().Draw(t, "n")) })
		return drawn
	}
	if first, second := inputs(), inputs(); !slices.Equal(first, second) {
		t.Errorf("two runs drew different inputs:\n%v\n%v", first, second)
	}
}
