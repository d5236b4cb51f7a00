package command

// ForgetMovesLevel is the feature level from which a pause forgets every move of the runs that it
// deletes. See timeline.ChangeSchedule.Old.
const ForgetMovesLevel = 5

// WebhookPrefixLevel is the feature level that introduced catalogue.WebhookPrefixes.
const WebhookPrefixLevel = 5
