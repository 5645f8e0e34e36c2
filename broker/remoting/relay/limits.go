package relay

// CallsMax bounds the pending calls. Each costs about 300 bytes for at most 10 s.
const CallsMax = 4096
