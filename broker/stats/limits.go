package stats

// ItemsMax bounds the items of all kinds. Each costs up to 1.5 KiB, and clients choose the keys.
// Traffic for further keys is not counted.
const ItemsMax = 100_000
