package fetch

import (
	"testing"

	"peregrine/internal/testutil"
	"peregrine/store"
)

func TestSeeksRememberTheLatestQueues(t *testing.T) {
	var seeks Seeks
	queues := make([]store.Queue, 2*seeksMax+1)
	for i := range queues {
		seeks.Note(&queues[i], 7)
	}
	at := &Position{Offset: 7, IsPush: true}
	testutil.Equal(t, "whether the first queue is remembered", seeks.covers(&queues[0], at), false)
	testutil.Equal(t, "whether a recent queue is remembered", seeks.covers(&queues[len(queues)-seeksMax], at), true)
}
