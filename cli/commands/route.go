package commands

const positionHelp = `A POSITION applies to each queue and is one of:
  beginning, end
  42                     that offset
  -10                    ten messages before the end
  15m, 2h30m, 1d         that long ago
  2026-01-31T08:00:00    that time: local, or with Z or +08:00; seconds or the time of day may be left out`
