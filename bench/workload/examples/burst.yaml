# A market opens. The orders rise to ten times their usual rate, while the quotes stay as they are.
# The listeners can process only 8,000 orders a second, so a backlog builds up with any broker.
name: a burst at the opening
streams:
  - name: orders
    rate: 1000
    size: 512
    keys: true
    processing: 10ms

  - name: quotes
    rate: 5000
    size: 128
    groups: 2

phases:
  - {name: before, duration: 5s}
  - {name: rise, duration: 2s, load: 10, ramp: true, streams: [orders]}
  - {name: opening, duration: 5s, load: 10, streams: [orders]}
  - {name: after, duration: 10s}
