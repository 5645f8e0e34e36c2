package ha_test

import (
	"peregrine/broker/ha"
	"peregrine/broker/migrate/dledger"
)

func init() { ha.AdoptDLedger = dledger.Adopt }
