package ha_test

import (
	"peregrine/broker/migrate/dledger"
	"peregrine/broker/replica/ha"
)

func init() { ha.AdoptDLedger = dledger.Adopt }
