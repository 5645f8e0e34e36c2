# A shop. Each order is placed in a transaction, has events that must stay in order, and sets a
# timer that cancels the order unless it has been paid.
name: orders with timers
warmup: 3s
duration: 20s
streams:
  - name: orders
    kind: transactional
    rate: 500
    size: 1024
    keys: true
    groups: 2
    processing: 2ms

  - name: events
    kind: ordered
    rate: 1000
    sizes: {256: 80, 2048: 20}
    keys: true

  - name: timeouts
    kind: delayed
    delay: 5s
    rate: 500
    size: 128
    protocol: pop
