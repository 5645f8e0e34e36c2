package wire

import (
	"errors"
	"reflect"
	"strings"
	"testing"
)

func TestReferencesAreChargedForAllTheirWork(t *testing.T) {
	nested := func(levels int, member string) string {
		body := "{}"
		for level := levels; level > 0; level-- {
			body = `{"a":` + body + strings.Repeat(`,"`+member+`":{"$ref":"$`+strings.Repeat(".a", level)+`"}`, 4) + "}"
		}
		return body
	}
	blanks, refs := strings.Repeat(" ", 100_000), strings.Repeat(`,"b":{"$ref":"$.a"}`, 1000)
	for name, body := range map[string]string{
		"dropped copies":           nested(9, "@type"),
		"kept copies":              nested(8, "b"),
		"blanks in the target":     `{"a":[` + blanks + `]` + refs + "}",
		"blanks before the target": `{"a":` + blanks + `1` + refs + "}",
	} {
		if _, err := StandardJSON([]byte(body)); !errors.Is(err, ErrBody) {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestOnlyFilesMayDecodeToManyTimesTheirSize(t *testing.T) {
	for _, n := range []int{50_000, BodyElementsMax} {
		body := []byte(`{"consumerDataSet":[` + strings.Repeat("{},", n) + `{}]}`)
		if err := DecodeBody(body, new(HeartbeatData)); !errors.Is(err, ErrBody) {
			t.Errorf("a body of %d elements: %v", n, err)
		}
		if err := DecodeFile(body, new(HeartbeatData)); err != nil {
			t.Errorf("a file of %d elements: %v", n, err)
		}
	}
}

func FuzzBodyRoundTrip(f *testing.F) {
	for _, key := range []string{"$ref", "@type", `\u0024ref`, `"$ref":`, "", "0", "null", "\x00\xff\"\\"} {
		f.Add(key, "$")
		f.Add(key, key)
	}
	type body struct {
		Tables map[string]map[string]string `json:"tables"`
		Queues map[MessageQueue][]string    `json:"queues"`
	}
	f.Fuzz(func(t *testing.T, key, value string) {
		want := body{
			Tables: map[string]map[string]string{key: {key: value}, key + "2": {key: value, value: key}},
			Queues: map[MessageQueue][]string{{Topic: key, BrokerName: value}: {key, value}},
		}
		var got body
		if err := DecodeFile(EncodeBody(want), &got); err != nil || !reflect.DeepEqual(got, want) {
			t.Fatalf("%s was read as %v, %v", EncodeBody(want), got, err)
		}
	})
}
