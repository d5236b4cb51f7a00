package events

import (
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

func TestWaitingJobDoesNotReadAsFailed(t *testing.T) {
	_, listed := describeJob("t", &almanacv1.Job{State: almanacv1.JobState_JOB_STATE_SNOOZED}, time.UTC, false)
	if !strings.Contains(listed, " waiting, ") {
		t.Errorf("the list shows %q", listed)
	}
	if text, _ := groupStatus(&client.EventGroup{Group: "g", State: "retrying"}); text != "g will run again" {
		t.Errorf("the group shows %q", text)
	}
}

func TestOnlyFiltersOfSucceededJobsOmitDeletedEvents(t *testing.T) {
	succeeded := []almanacv1.JobState{almanacv1.JobState_JOB_STATE_SUCCEEDED}
	dead := []almanacv1.JobState{almanacv1.JobState_JOB_STATE_DEAD}
	task := []*almanacv1.Header{{Name: taskHeader}}
	for s, want := range map[*almanacv1.JobSelector]bool{
		{States: succeeded, Headers: task}:            true,
		{States: succeeded, OrderingKey: []byte("k")}: true,
		{States: succeeded, IdPrefix: new("a")}:       false,
		{States: dead, Headers: task}:                 false,
	} {
		if got := omitsDeletedEvents(s); got != want {
			t.Errorf("%v: got %t", s, got)
		}
	}
}
