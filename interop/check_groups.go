package interop

// rebalanceMaxMs is generous: these scenarios do not test rebalance speed, and a client on a busy
// machine may miss a round.
const rebalanceMaxMs = 80_000

// checkStrategies verifies that each queue has one owner, which receives its messages, and that the
// circle strategy alternates queues.
func checkStrategies(events, sent, got []Event) (found Problems) {
	found.addAll(checkExactlyOnce(sent, got))
	found.addAll(checkNoGaps(got))
	found.addAll(checkAssignment(events, "circle", 4, rebalanceMaxMs, "A", "B"))
	owner := map[string]map[int]string{"circle": {}, "hash": {}}
	for _, share := range OfKind(events, "assigned") {
		for i, queue := range share.Queues {
			if share.When == "circle" && queue != share.Queues[0]+2*i {
				found.Addf("circle: %s holds %v, every second one expected", share.By, share.Queues)
			}
			if other, taken := owner[share.When][queue]; taken {
				found.Addf("%s: queue %d is held by %s and %s", share.When, queue, other, share.By)
			}
			owner[share.When][queue] = share.By
		}
		if len(share.Queues) == 0 || share.Ms < 0 {
			found.Addf("%s: %s holds %v after %d ms", share.When, share.By, share.Queues, share.Ms)
		}
	}
	for when, queues := range map[string]int{"circle": 8, "hash": 32} {
		if len(owner[when]) != queues {
			found.Addf("%s: %d of %d queues have an owner", when, len(owner[when]), queues)
		}
	}
	for _, e := range got {
		if owner[e.Tag][*e.Queue] != e.By {
			found.Addf("%s got %s, but the queue was %q's", e.By, label(e), owner[e.Tag][*e.Queue])
		}
	}
	return found
}

// checkHeartbeats verifies that fingerprint-only heartbeats keep subscriptions, and that
// subscription changes and unregistration take effect.
func checkHeartbeats(events []Event) (found Problems) {
	found.addAll(checkExactlyOnce(OfKind(events, "sent"), OfKind(events, "got")))
	found.addAll(checkQuery(events, "brokers that know fingerprints", "1"))
	found.addAll(checkQuery(events, "subscribed", "[t]"))
	found.addAll(checkQuery(events, "subscribed to another", "[other, t]"))
	found.addAll(checkQuery(events, "unsubscribed", "[t]"))
	found.addAll(checkQueryRejected(events, "unregistered", 206, "not online"))
	return found
}

// checkClientConfig verifies that tags are accepted and that SQL92 expressions, valid or not, are
// rejected while property filters are disabled.
func checkClientConfig(events []Event) (found Problems) {
	found.addAll(checkQuery(events, "tags", "accepted"))
	for _, expression := range []string{"a > 1", "a > > 1"} {
		found.addAll(checkQueryRejected(events, expression, 1, "The broker does not support consumer to filter message by SQL92"))
	}
	return found
}

// checkLight verifies that LMQ and lite topic properties have no effect.
func checkLight(events, sent, got []Event) (found Problems) {
	found.addAll(checkExactlyOnce(sent, got))
	found.addAll(checkNoGaps(got))
	found.addAll(checkValue(events, "with offsets in light queues", 0))
	found.addAll(checkQueryRejected(events, "pull of a light queue", 17, "topic[%LMQ%", "not exist"))
	found.addAll(checkQuery(events, "end of a light queue", "{offset=0}"))
	return found
}
