//go:build !linux

package node

import "net/netip"

func bridgeNetworks() []netip.Prefix { return nil }
