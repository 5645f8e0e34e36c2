package grpc

import (
	"cmp"

	"peregrine/internal/config"
	"peregrine/wire"
)

// producerRules returns the rules for a producer, given those of its proxy, which may be nil. Any
// peer may claim to be a proxy, so it can only lower a limit that protects the broker.
//
// hot: 0 allocs.
func producerRules(cfg *config.Config, proxy *wire.ProducerRules) wire.ProducerRules {
	r := wire.ProducerRules{BodyBytes: cfg.GRPCBodyBytesMax(), PropertyBytes: cfg.MaxUserPropertySize, Properties: cfg.UserPropertyMaxNum,
		GroupBytes: cfg.MaxMessageGroupSize, Attempts: cfg.GrpcClientProducerMaxAttempts,
		BackoffInitialMillis: cfg.GrpcClientProducerBackoffInitialMillis, BackoffMaxMillis: cfg.GrpcClientProducerBackoffMaxMillis,
		BackoffMultiplier: cfg.GrpcClientProducerBackoffMultiplier}
	if proxy == nil {
		return r
	}
	r.BodyBytes = min(r.BodyBytes, given(proxy.BodyBytes, r.BodyBytes))
	r.PropertyBytes = min(r.PropertyBytes, given(proxy.PropertyBytes, r.PropertyBytes))
	r.Properties = min(r.Properties, given(proxy.Properties, r.Properties))
	if r.GroupBytes == config.DefaultMessageGroupBytes {
		// Only gRPC has this limit, so it protects nothing, and Apache RocketMQ has it in the
		// proxy.
		r.GroupBytes = given(proxy.GroupBytes, r.GroupBytes)
	} else if proxy.GroupBytes > 0 { // for GroupBytes, 0 means no limit
		r.GroupBytes = min(proxy.GroupBytes, cmp.Or(r.GroupBytes, proxy.GroupBytes))
	}
	r.Attempts = given(proxy.Attempts, r.Attempts)
	r.BackoffInitialMillis = given(proxy.BackoffInitialMillis, r.BackoffInitialMillis)
	r.BackoffMaxMillis = given(proxy.BackoffMaxMillis, r.BackoffMaxMillis)
	r.BackoffMultiplier = given(proxy.BackoffMultiplier, r.BackoffMultiplier)
	return r
}

// given returns a proxy's value, unless it leaves the choice to the broker.
func given[T int | int64](value, otherwise T) T {
	if value < 0 {
		return otherwise
	}
	return value
}
