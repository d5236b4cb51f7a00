package wire

import (
	"encoding/hex"
	"reflect"
	"testing"
)

func TestEnvelopeEncodingIsStable(t *testing.T) {
	for want, m := range map[string]Message{
		"06010201020300": {Envelope: &Envelope{Kind: EnvelopeProbe, Class: 2, From: 1, To: 2, Via: 3}},
		"060001010200070201090000012a": {
			Envelope: &Envelope{Class: 1, From: 1, To: 2, Epoch: 7}, Call: &Call{ID: 9, Method: 1, Body: []byte{42}},
		},
	} {
		if got := hex.EncodeToString(AppendMessage(nil, &m)); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
		sent := []Message{m, m}
		if got, err := DecodeMessages(AppendFrame(nil, sent)); err != nil || !reflect.DeepEqual(got, sent) {
			t.Errorf("%s decodes to %+v, %v", want, got, err)
		}
	}
	if _, err := DecodeMessages(AppendFrame(nil, []Message{{Envelope: &Envelope{Kind: 3}}})); err == nil {
		t.Error("an unknown kind of envelope was accepted")
	}
}
