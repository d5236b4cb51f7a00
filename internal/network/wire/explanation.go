package wire

import (
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Explanation is what a range's leader knows of a job that is ready. It requires
// timeline.AttemptsLevel.
type Explanation struct {
	Running *timeline.Execution // nil unless a member has the job
	Reason  timeline.WaitReason // never timeline.WaitNoWorker
	// NoSession is set if no member is connected to the range, and Reason does not take precedence.
	// A member may still be busy with the jobs of another range.
	NoSession bool
}

func appendExplanation(b []byte, x *Explanation) []byte {
	b = appendSome(b, x.Running, timeline.AppendExecution)
	return codec.AppendBool(append(b, byte(x.Reason)), x.NoSession)
}

func readExplanation(d *codec.Reader) *Explanation {
	return &Explanation{
		Running: readSome(d, timeline.ReadExecution), Reason: timeline.WaitReason(d.Byte()), NoSession: d.Bool(),
	}
}
