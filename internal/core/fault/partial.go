package fault

// Partial returns the error for a multi-step operation that failed midway with err. The result has
// the kind UnknownOutcome, because most other kinds promise that nothing was changed. The argument
// `done` describes the steps that might have taken effect.
//
// Partial returns a NotFound error unchanged. The object has then been deleted, so no partial
// change remains.
func Partial(err error, done, remedy string) error {
	if err == nil || KindOf(err) == NotFound {
		return err
	}
	return Wrap(UnknownOutcome, err, "%s", done).OnRange(As(err).Range).WithRemedy("%s", remedy)
}
