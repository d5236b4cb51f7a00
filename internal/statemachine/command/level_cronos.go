package command

// NextSeqLevel is the feature level that introduced wire.EventRead.NextSeqs.
const NextSeqLevel = 5
