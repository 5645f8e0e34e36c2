package cli

import "peregrine/wire/client"

// secured is what a process needs to secure its ports and its outgoing connections.
type secured struct {
	security client.Security // for every connection to a name server, broker or controller
}
