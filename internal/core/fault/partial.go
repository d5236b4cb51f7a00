package fault

// Partial returns the error of an operation that failed with err after some of its steps may have
// taken effect. Most kinds guarantee that nothing was done, so the result has the kind
// UnknownOutcome. done describes the effect. A NotFound error is returned unchanged, because the
// effect was deleted together with the object.
func Partial(err error, done, remedy string) error {
	if err == nil || KindOf(err) == NotFound {
		return err
	}
	return Wrap(UnknownOutcome, err, "%s", done).OnRange(As(err).Range).WithRemedy("%s", remedy)
}
