package protocols

import (
	"testing"

	"peregrine/broker/internal/brokertest"
)

func TestMain(m *testing.M) { brokertest.Main(m) }
