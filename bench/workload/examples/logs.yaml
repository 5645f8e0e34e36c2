# Logs in bulk. Agents send their lines in batches, and an alarm reads 2 % of an audit log.
name: logs in bulk
duration: 20s
streams:
  - name: lines
    rate: 50000
    batch: 50
    sizes: {200: 70, 1000: 25, 4000: 5}
    queues: 16

  - name: audit
    rate: 2000
    size: 500
    tags: "Level##"
    filter: Level00 || Level01
