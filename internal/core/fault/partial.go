package fault

// Partial returns the error for a multi-step operation that failed with err after some steps may
// have taken effect. The result has the kind UnknownOutcome, because most other kinds guarantee
// that nothing was changed. The argument done describes what may have been changed.
//
// A NotFound error is returned unchanged: the object has been deleted, so no partial change
// remains.
func Partial(err error, done, remedy string) error {
	if err == nil || KindOf(err) == NotFound {
		return err
	}
	return Wrap(UnknownOutcome, err, "%s", done).OnRange(As(err).Range).WithRemedy("%s", remedy)
}
