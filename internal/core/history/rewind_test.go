package history

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
)

// expand turns lines of fields into entries. A quote may be written as an apostrophe.
func expand(lines string) (entries [][]byte) {
	for line := range strings.Lines(strings.TrimSpace(lines)) {
		entries = append(entries, []byte(strings.ReplaceAll("{"+strings.TrimSpace(line)+",'version':1}", "'", `"`)))
	}
	return entries
}

const (
	caught = `
		'began':[{'call':'step charge','at':1}]
		'outcomes':[{'call':'step charge','value':9007199254740993,'converted':true,'end':2}]
		'began':[{'call':'step ship','at':2}],'outcomes':[{'call':'step ship','error':{},'end':3}]
		'began':[{'call':'changed v2 0','at':3},{'call':'step alert','at':3}],'retrying':{'step alert':1}`
	parallel = `
		'began':[{'call':'step a','at':1},{'call':'step b','at':1},{'call':'step c','at':1}],'notBefore':{'step c':9}
		'outcomes':[{'call':'step a','error':{},'end':2},{'call':'step b','value':'<','converted':true,'end':2}]
		'outcomes':[{'call':'step c','error':{},'end':3}]
		'forget':['step c']`
	signalled = `
		'began':[{'call':'receive b 0','at':1}],'outcomes':[{'call':'receive b 0','signal':2,'end':1}]
		'began':[{'call':'receive a 0','at':1}],'outcomes':[{'call':'receive a 0','signal':0,'end':1}]
		'began':[{'call':'receive a 1','at':1,'until':5}],'outcomes':[{'call':'receive a 1','signal':1,'end':1}]`
	children = `
		'began':[{'call':'step plan','at':1}],'outcomes':[{'call':'step plan','end':1}]
		'began':[{'call':'children all','at':1}],'published':{'call':'children all'}`
	collected = children + `
		'collected':{'call':'children all','results':[{'status':'succeeded'},{'index':1,'status':'dead'}]},` +
		`'outcomes':[{'call':'children all','end':2}]`
	cancelled = `
		'began':[{'call':'transaction book','at':1}],'outcomes':[{'call':'transaction book','end':1}]
		'began':[{'call':'sleep nap','at':1,'until':2}],'outcomes':[{'cancel':true,'end':2}]
		'began':[{'call':'transaction refund','at':2}],'outcomes':[{'call':'transaction refund','end':3}]`
)

func TestRewindKeepsVersionsAndDropsEntriesWithoutCalls(t *testing.T) {
	first := []byte(`{"version":3,"strict":true,"began":[{"call":"step a","at":1}]}`)
	second := []byte(`{"version":3,"strict":true,"began":[{"call":"step b","at":2}]}`)
	plan, refusal := (&Rewind{From: "b"}).Plan([][]byte{first, second})
	if refusal != nil || plan.Keep != 1 || len(plan.Entries) != 1 {
		t.Errorf("got the plan %+v and the refusal %v", plan, refusal)
	}
}

func TestRewindPlansTheRemainingHistory(t *testing.T) {
	for name, c := range map[string]struct {
		history string
		rewind  Rewind
		keep    int
		entries string
		signals []uint32
	}{
		"failed step": {
			history: caught, rewind: Rewind{From: "ship", Discard: []string{"alert", "unused"}}, keep: 2,
			entries: `'began':[{'call':'step ship','at':2}]
				'rewound':{'from':'step ship','discarded':['step alert']}`,
		},
		"open step": {
			history: caught, rewind: Rewind{From: "step alert"}, keep: 3,
			entries: `'rewound':{'from':'step alert','discarded':['step alert']}`,
		},
		"parallel steps": {
			history: parallel, rewind: Rewind{From: "a"},
			entries: `'began':[{'call':'step a','at':1},{'call':'step b','at':1},{'call':'step c','at':1}]
				'outcomes':[{'call':'step b','value':'<','converted':true,'end':2}]
				'forget':['step c']
				'rewound':{'from':'step a'}`,
		},
		"later of two failures": {
			history: parallel, rewind: Rewind{From: "c"},
			entries: `'began':[{'call':'step a','at':1},{'call':'step b','at':1},{'call':'step c','at':1}]
				'outcomes':[{'call':'step b','value':'<','converted':true,'end':2}]
				'forget':['step c']
				'rewound':{'from':'step c'}`,
		},
		"failure after a handled one": {
			history: caught + `
				'outcomes':[{'call':'step alert','error':{},'end':4}]`,
			rewind: Rewind{From: "alert"}, keep: 3,
			entries: `'began':[{'call':'changed v2 0','at':3},{'call':'step alert','at':3}]
				'rewound':{'from':'step alert'}`,
		},
		"unread signal": {
			history: signalled, rewind: Rewind{From: "a 1"}, keep: 2,
			entries: `'rewound':{'from':'receive a 1','discarded':['receive a 1']}`,
		},
		"dropped signal": {
			history: signalled, rewind: Rewind{From: "a 0", Discard: []string{"a"}, DropSignal: true},
			entries: `'began':[{'call':'receive b 0','at':1}],'outcomes':[{'call':'receive b 0','end':1,'signal':1}]
				'rewound':{'from':'receive a 0','discarded':['receive a 1']}`,
			signals: []uint32{0},
		},
		"dead child": {
			history: collected, rewind: Rewind{From: "all"}, keep: 2,
			entries: `'collected':{'call':'children all','results':[{'status':'succeeded'}]}
				'rewound':{'from':'children all'}`,
		},
		"collected children": {
			history: collected, rewind: Rewind{From: "plan", Discard: []string{"all"}},
			entries: `'rewound':{'from':'step plan','discarded':['step plan','children all']}`,
		},
		"cleanup": {
			history: cancelled, rewind: Rewind{From: "refund", Discard: []string{"refund"}}, keep: 2,
			entries: `'rewound':{'from':'transaction refund','discarded':['transaction refund']}`,
		},
	} {
		plan, refusal := c.rewind.Plan(expand(c.history))
		if refusal != nil {
			t.Errorf("%s: %+v", name, refusal)
			continue
		}
		// Only the position of the version differs between an edited entry and the note.
		unversioned := strings.NewReplacer(`"version":1,`, "", `,"version":1`, "")
		got := unversioned.Replace(fmt.Sprintf("%d %s %v", plan.Keep, plan.Entries, plan.Signals))
		want := unversioned.Replace(fmt.Sprintf("%d %s %v", c.keep, expand(c.entries), c.signals))
		if got != want {
			t.Errorf("%s:\n got %s\nwant %s", name, got, want)
		}
	}
}

func TestRewindRefuses(t *testing.T) {
	for _, c := range []struct {
		history string
		rewind  Rewind
		want    string
	}{
		{caught, Rewind{From: "ship"}, `needs_discard ["step alert"]`},
		{caught, Rewind{From: "charge", Discard: []string{"alert"}}, `needs_discard ["step ship"]`},
		{caught, Rewind{From: "v2 0"}, `no_such_step []`},
		{caught, Rewind{From: "ship", DropSignal: true}, `no_signal []`},
		{signalled, Rewind{From: "a"}, `ambiguous_step ["receive a 0" "receive a 1"]`},
		{signalled, Rewind{From: "b"}, `needs_discard ["receive a 1"]`},
		{children, Rewind{From: "plan", Discard: []string{"all"}}, `open_children ["children all"]`},
		{cancelled, Rewind{From: "nap"}, `past_cancel []`},
		{cancelled, Rewind{From: "refund"}, `needs_discard ["transaction refund"]`},
		{`'began':7`, Rewind{From: "a"}, `invalid_history []`},
	} {
		_, refusal := c.rewind.Plan(expand(c.history))
		if refusal == nil || fmt.Sprintf("%s %q", refusal.Reason, refusal.Calls) != c.want {
			t.Errorf("%+v has the refusal %+v, want %s", c.rewind, refusal, c.want)
		}
	}
}

func TestRewindKeepsTheRestart(t *testing.T) {
	stored := append([][]byte{[]byte(`{"version":2,"restart":{"run":1,"args":{}}}`)}, expand(caught)...)
	rewind := Rewind{From: "charge", Discard: []string{"ship", "alert"}}
	if plan, refusal := rewind.Plan(stored); refusal != nil || plan.Keep != 1 || len(plan.Entries) != 1 {
		t.Errorf("the plan is %+v, and the refusal %+v", plan, refusal)
	}
}

// Workers write histories, and nodes plan rewinds.
func FuzzRewind(f *testing.F) {
	for from, lines := range map[string]string{"ship": caught, "a": parallel, "a 1": signalled, "all": collected} {
		f.Add(string(bytes.Join(expand(lines), []byte("\n"))), from, from == "a 1")
	}
	f.Fuzz(func(t *testing.T, lines, from string, dropSignal bool) {
		rewind := Rewind{From: from, Discard: []string{"alert"}, DropSignal: dropSignal}
		plan, refusal := rewind.Plan(bytes.Split([]byte(lines), []byte("\n")))
		if (plan == nil) == (refusal == nil) {
			t.Fatalf("the plan is %+v, and the refusal %+v", plan, refusal)
		}
		if plan == nil {
			return
		}
		for _, entry := range plan.Entries {
			if _, err := Decode(entry); err != nil {
				t.Errorf("%s: %v", entry, err)
			}
			if fields, err := decodeJSON[object](entry); err != nil || fields["notBefore"] != nil {
				t.Errorf("%s has kept a snooze, or is no object: %v", entry, err)
			}
		}
	})
}
