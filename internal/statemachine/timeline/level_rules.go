package timeline

// Level is the lowest feature level (K12) at which commands behave as this package documents. A
// range at a lower level differs in three ways:
//   - Cancelling an event does not cancel its copies in dead-letter queues.
//   - A new group's cursor does not skip cancelled events.
//   - Replacing an event needs quota for both the old and the new event.
const Level = 3

// WaitingLevel is the feature level from which a job keeps its ID, and does not stop retention,
// however long it waits.
const WaitingLevel = 6

// RecordsLevel is the feature level that introduced the records of jobs.
const RecordsLevel = 6

// WorkflowLevel is the feature level from which commands tell workflows from other jobs.
const WorkflowLevel = 7
