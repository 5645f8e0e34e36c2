package commands

import (
	"testing"

	"peregrine/broker/tables/attribute"
	"peregrine/internal/testutil"
)

func TestTheHelpListsEveryAttribute(t *testing.T) {
	for kind, set := range map[string]attribute.Set{"topic": attribute.TopicSet(), "group": attribute.GroupSet()} {
		for _, verb := range []string{" create", " update"} {
			help, _ := succeed(t, kind+verb+" --help")
			for key := range set {
				testutil.Contains(t, "the help of "+kind+verb, help, "\n  "+key+"  ")
			}
		}
	}
}
